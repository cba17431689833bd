"""Imports a native extension. ``SHOAL_WITHOUT_NATIVE=1`` leaves all of them out."""

import importlib
import os
import sys
from types import ModuleType
from typing import Final

from shoalfs.base.errors import UserError

WITHOUT: Final = "SHOAL_WITHOUT_NATIVE"


def load(name: str, interface: type, flags: int = os.RTLD_NOW) -> tuple[ModuleType | None, str]:
    """The extension, or why there is none. ``flags`` are those of dlopen(3). Raises UserError if it lacks a function of
    ``interface``: then it was built for another version of this code, and may answer wrongly."""
    if os.environ.get(WITHOUT):
        return None, f"left out by {WITHOUT}"
    # A process has one library of a name. Conda's Python brings a newer libssl.so.3 than the system's, and needs it.
    for first in ("ssl", "hashlib", "xxhash"):
        importlib.import_module(first)
    usual = sys.getdlopenflags()
    sys.setdlopenflags(flags)
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError:
        return None, "not built for this Python"
    except ImportError as error:  # a library that it was built with is not on this machine
        return None, str(error)
    finally:
        sys.setdlopenflags(usual)
    if not all(hasattr(module, one) for part in interface.__mro__ for one in vars(part) if not one.startswith("_")):
        raise UserError(f"{module.__file__}: built for another version of shoalfs")
    return module, ""
