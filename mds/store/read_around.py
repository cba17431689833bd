"""Has the kernel read the surroundings of values, where those that were written at the same time usually lie.

LMDB returns a value as a pointer into its map of the file, and madvise(2) takes that address.
"""

import ctypes
import mmap
from collections.abc import Callable, Sequence
from typing import Final

from shoalfs.base.limits import KIB
from shoalfs.mds.store.map_advice import madvise

WINDOW_BYTES: Final = 128 * KIB  # Linux may ignore what is beyond a device's readahead
SEQUENTIAL_WINDOWS: Final = 4
_STRIDE: Final = 4  # of the keys; nearly all others lie in the same windows
_PyBuffer: Final = ctypes.c_void_p * 11  # room for Py_buffer of the stable ABI, which begins with the address


def read_around(get: Callable[[bytes], memoryview | None], keys: Sequence[bytes]) -> None:
    """A hint. Waits for about one page of each window."""
    advised = set()
    for value in filter(None, map(get, keys[::_STRIDE])):
        window = _address(value) // WINDOW_BYTES
        is_sequential = window - 1 in advised
        for one in range(window, window + (SEQUENTIAL_WINDOWS if is_sequential else 1)):
            if one not in advised:
                advised.add(one)
                madvise(one * WINDOW_BYTES, WINDOW_BYTES, mmap.MADV_WILLNEED)


def _address(value: memoryview) -> int:
    buffer = _PyBuffer()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(value), buffer, 0)
    address = buffer[0] or 0
    ctypes.pythonapi.PyBuffer_Release(buffer)
    return address
