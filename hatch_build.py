"""Builds the one native extension, fs/native/*/*.c, when the package is installed (editable too).

Where it cannot be built the installation ends and says what is missing: pyfuse3 is compiled with the same tools, and
without this part a mount's locks hold on its own machine only. ``SHOAL_WITHOUT_NATIVE=1`` in the environment leaves it
out.
"""

import os
import runpy
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

WITHOUT = "SHOAL_WITHOUT_NATIVE"


class ShimHook(BuildHookInterface[Any]):
    _made: TemporaryDirectory[str] | None = None

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if self.target_name != "wheel" or os.environ.get(WITHOUT):
            return
        sources = Path(self.root, "src", "shoalfs", "fs", "native")
        place = sources
        if version == "standard":  # the sources may be somebody else's: nothing is written beside them
            self._made = TemporaryDirectory(prefix="shoalfs-")
            place = Path(self._made.name)
        try:
            made = runpy.run_path(str(sources / "compile.py"))["compile_shim"](place)
        except (OSError, subprocess.CalledProcessError) as error:
            packages = runpy.run_path(str(sources / "packages.py"))
            command = packages["install_command"](packages["compiler"](), packages["this_system"]())
            self.app.abort(
                f"{getattr(error, 'stderr', '') or error}\n"
                f"shoalfs: the native extension of the mount cannot be built: {command}; then install shoalfs again\n"
                f"shoalfs: with {WITHOUT}=1 it is left out: then locks hold on one machine only"
            )
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        if version == "standard":
            build_data["force_include"][str(made)] = f"shoalfs/fs/native/{made.name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if self._made is not None:
            self._made.cleanup()
