"""The native extension: what pyfuse3 lacks. ``shim`` is the extension, or None where it cannot be loaded.

It has to be loaded before pyfuse3, and globally, so that pyfuse3's calls of libfuse go through it: `fs/fuse/binding.py`
sees to the order. ``SHOAL_WITHOUT_NATIVE=1`` leaves it out, for the tests of what a mount does then.
"""

import importlib
import os
import sys
from typing import cast

from shoalfs.base.errors import UserError
from shoalfs.fs.native.interface import Shim

WITHOUT = "SHOAL_WITHOUT_NATIVE"
LOST = "locks hold on this machine only; no fallocate, holes, clones, O_TMPFILE"


def _load() -> tuple[Shim | None, str]:
    """The extension, or why there is none. Raises UserError if it was built for another version of this code: it may
    answer wrongly, and once it is loaded pyfuse3 goes through it."""
    if os.environ.get(WITHOUT):
        return None, f"left out by {WITHOUT}"
    flags = sys.getdlopenflags()
    sys.setdlopenflags(os.RTLD_NOW | os.RTLD_GLOBAL)
    try:
        module = importlib.import_module("shoalfs.fs.native._fuse_shim")
    except ModuleNotFoundError:
        return None, "not built for this Python"
    except ImportError as error:  # the library that it was built with is not on this machine
        return None, str(error)
    finally:
        sys.setdlopenflags(flags)
    if not all(hasattr(module, name) for part in Shim.__mro__ for name in vars(part) if not name.startswith("_")):
        raise UserError(f"{module.__file__}: built for another version of shoalfs")
    return cast("Shim", module), ""


shim, why_missing = _load()


def what_is_lost() -> str:
    """Why there is no native extension, and what mounts cannot do without it; empty if it is there."""
    return f"{why_missing}: {LOST}" if shim is None else ""


def how_to_get_it() -> str:
    """What brings the native extension."""
    if os.environ.get(WITHOUT):
        return f"unset {WITHOUT}"
    from shoalfs.fs.native import packages

    return f"{packages.install_command(packages.compiler(), packages.this_system())}; {packages.AGAIN}"
