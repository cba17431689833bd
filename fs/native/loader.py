"""Loads the mount's native extension. The import raises UserError where there is none, as in the client's wheel.

It has to be loaded before pyfuse3, and globally, so that pyfuse3's calls of libfuse go through it: `fs/fuse/binding.py`
sees to the order.
"""

import os
from typing import cast

from shoalfs.fs.native.interface import Shim
from shoalfs.transport.native import loading

shim = cast("Shim", loading.load("shoalfs.fs.native._fuse_shim", Shim, os.RTLD_NOW | os.RTLD_GLOBAL))
