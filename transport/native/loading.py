"""Imports a native extension."""

import importlib
import os
import sys
from types import ModuleType

from shoalfs.base.errors import UserError


def load(name: str, interface: type, flags: int = os.RTLD_NOW) -> ModuleType:
    """Import a native extension, and check that it has all of ``interface``.

    ``flags`` are those of dlopen(3). Raises UserError, whose cause says what is wrong, if the extension cannot be
    loaded. That includes one without a function of ``interface``, which may answer wrongly.
    """
    # A process has one library of a name. Conda's Python brings a newer libssl.so.3 than the system's, and needs it.
    for first in ("ssl", "hashlib", "xxhash"):
        importlib.import_module(first)
    usual = sys.getdlopenflags()
    sys.setdlopenflags(flags)
    try:
        return _import(name, interface)
    except ImportError as error:
        remedy = "use a ready-made package (docs/guide/install.md), or install shoalfs again"
        raise UserError(f"native extension: {error}: {remedy}") from error
    finally:
        sys.setdlopenflags(usual)


def _import(name: str, interface: type) -> ModuleType:
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError:
        raise ImportError(f"{name}: not built for this Python") from None
    if not all(hasattr(module, one) for part in interface.__mro__ for one in vars(part) if not one.startswith("_")):
        raise ImportError(f"{module.__file__}: built for another version of shoalfs")
    return module
