"""Imports pyfuse3 for all other modules, after the native extension, which has to be loaded before it."""

from shoalfs.fs.native import loader  # isort: skip - the order is the point
from shoalfs.base.errors import UserError

try:
    import pyfuse3
except ImportError as error:  # the distribution was upgraded, and has another libfuse
    raise UserError(f"pyfuse3 cannot be loaded: {error}: run `shoal doctor`") from error

__all__ = ["loader", "pyfuse3"]
