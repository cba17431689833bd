"""Buffers whose payload begins at a page boundary, so that a disk can take it directly from memory (O_DIRECT).

Large ones are in huge pages (huge_pages.py). All are freed as any other object. Pure.
"""

import ctypes
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from shoalfs.base import huge_pages
from shoalfs.base.limits import PAGE_BYTES

type Buffer = bytes | bytearray | memoryview
type Payload = Buffer | Sequence[Buffer]
"""Raw bytes that follow a message. Several buffers are sent one after the other, without joining them."""


# bytearray(n) writes n zeros, which costs a third of receiving as many bytes.
_new_bytearray: Final = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t)(
    ("PyByteArray_FromStringAndSize", ctypes.pythonapi)
)


def unfilled(size_bytes: int) -> memoryview:
    """Return a buffer that is not cleared. The caller must fill every byte that it hands on."""
    return memoryview(_new_bytearray(None, size_bytes))


def aligned(size_bytes: int, at_bytes: int = 0) -> memoryview:
    """As :func:`unfilled`; the byte at offset ``at_bytes`` begins a page."""
    if at_bytes < huge_pages.HUGE_PAGE_BYTES <= size_bytes - at_bytes <= huge_pages.SIZE_BYTES_MAX + PAGE_BYTES:
        with suppress(OSError):  # the process may have no more mappings
            return huge_pages.buffer(size_bytes, at_bytes)
    memory = unfilled(size_bytes + PAGE_BYTES)
    start = -(_address(memory) + at_bytes) % PAGE_BYTES
    return memory[start : start + size_bytes]


def is_aligned(view: memoryview) -> bool:
    """Whether ``view`` begins at a page boundary. False for an empty view, and for read-only memory, whose address
    ctypes does not expose."""
    return not view.readonly and view.nbytes > 0 and _address(view) % PAGE_BYTES == 0


def _address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))
