"""Builds the native extensions when the package is installed (editable too).

Where one cannot be built the installation ends and says what is missing. ``SHOAL_WITHOUT_NATIVE=1`` in the environment
skips them, for a caller that compiles them itself (`release/product.py`): shoalfs does not run without them.
"""

from __future__ import annotations  # an older Python must get as far as the message for it

import os
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

WITHOUT = "SHOAL_WITHOUT_NATIVE"


class ShimHook(BuildHookInterface[Any]):
    _made: TemporaryDirectory[str] | None = None

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if sys.version_info < (3, 14):  # noqa: UP036 - pip builds first, and reads requires-python afterwards
            self.app.abort(
                f"shoalfs: needs Python 3.14 or newer, and {sys.executable} is {sys.version.split()[0]}: make an "
                "environment with `uv venv --python 3.14` or `conda create -n shoalfs python=3.14 pip`"
            )
        if self.target_name != "wheel" or os.environ.get(WITHOUT):
            return
        sources = Path(self.root, "src", "shoalfs")
        extensions = runpy.run_path(str(sources / "transport/native/compile.py"))["for_this_machine"]
        place = None
        if version == "standard":  # the sources may be somebody else's: nothing is written beside them
            self._made = TemporaryDirectory(prefix="shoalfs-")
            place = Path(self._made.name)
        try:
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                made = dict(pool.map(lambda extension: (extension.compile(place), extension.folder), extensions()))
        except (OSError, subprocess.CalledProcessError) as error:
            packages = runpy.run_path(str(sources / "fs/native/packages.py"))
            errors = str(getattr(error, "stderr", "") or error)
            command = packages["install_command"](packages["lacking"](errors), packages["this_system"]())
            self.app.abort(
                f"{errors}\nshoalfs: the native extensions cannot be built: {command}; then install shoalfs again"
            )
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        if version == "standard":
            for path, folder in made.items():
                build_data["force_include"][str(path)] = f"shoalfs/{folder}/{path.name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if self._made is not None:
            self._made.cleanup()
