"""The native extension: what pyfuse3 lacks. ``shim`` is the extension, or None where it cannot be loaded.

It has to be loaded before pyfuse3, and globally, so that pyfuse3's calls of libfuse go through it: `fs/fuse/binding.py`
sees to the order. ``SHOAL_WITHOUT_NATIVE=1`` leaves it out, for the tests of what a mount does then.
"""

import os
from typing import cast

from shoalfs.fs.native.interface import Shim
from shoalfs.transport.native import loading

WITHOUT = loading.WITHOUT
LOST = "locks hold on this machine only; no fallocate, holes, clones, O_TMPFILE"

_module, why_missing = loading.load("shoalfs.fs.native._fuse_shim", Shim, os.RTLD_NOW | os.RTLD_GLOBAL)
shim = cast("Shim | None", _module)


def what_is_lost() -> str:
    """Why there is no native extension, and what mounts cannot do without it; empty if it is there."""
    return f"{why_missing}: {LOST}" if shim is None else ""


def how_to_get_it() -> str:
    """What brings the native extension."""
    if os.environ.get(WITHOUT):
        return f"unset {WITHOUT}"
    from shoalfs.fs.native import packages

    return f"{packages.install_command(packages.compiler(), packages.this_system())}; {packages.AGAIN}"
