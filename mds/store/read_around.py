"""Has the kernel read the surroundings of values, where those that were written at the same time usually lie.

LMDB returns a value as a pointer into its map of the file, and madvise(2) takes that address.
"""

import ctypes
import mmap
from collections.abc import Callable, Sequence
from typing import Final

from shoalfs.base.limits import KIB

_WINDOW_BYTES: Final = 128 * KIB  # Linux may ignore what is beyond a device's readahead
_SEQUENTIAL_WINDOWS: Final = 4
_STRIDE: Final = 4  # of the keys; nearly all others lie in the same windows
_PyBuffer: Final = ctypes.c_void_p * 11  # room for Py_buffer of the stable ABI, which begins with the address
_madvise: Final = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)(
    ("madvise", ctypes.CDLL(None))
)


def read_around(get: Callable[[bytes], memoryview | None], keys: Sequence[bytes]) -> None:
    """A hint. Waits for about one page of each window."""
    advised = set()
    for value in filter(None, map(get, keys[::_STRIDE])):
        window = _address(value) // _WINDOW_BYTES
        is_sequential = window - 1 in advised
        for one in range(window, window + (_SEQUENTIAL_WINDOWS if is_sequential else 1)):
            if one not in advised:
                advised.add(one)
                _madvise(one * _WINDOW_BYTES, _WINDOW_BYTES, mmap.MADV_WILLNEED)


def _address(value: memoryview) -> int:
    buffer = _PyBuffer()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(value), buffer, 0)
    address = buffer[0] or 0
    ctypes.pythonapi.PyBuffer_Release(buffer)
    return address
