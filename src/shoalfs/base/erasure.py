"""Computes the fragments of a chunk, and rebuilds lost ones, with Reed-Solomon codes over GF(2^8).

Any ``data`` of the ``data + parity`` fragments are enough to compute the others. The library is ISA-L
(https://github.com/intel/isa-l). The generator matrix is the identity over a Cauchy matrix (``gf_gen_cauchy1_matrix``),
of which every square submatrix can be inverted. The library's Vandermonde matrix cannot recover from some combinations
of losses (ISA-L, erasure_code.h). Stored fragments depend on this matrix: it must never be changed.

ctypes releases the interpreter lock during a call, so a thread is worth it. The library is loaded at the first use,
because only erasure-coded pools need it.

Callers verify what goes in and what comes out (base/checksum.py). Pure.
"""

import ctypes
import errno
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from pathlib import Path
from typing import ClassVar, Final

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError
from shoalfs.base.fragments import fragment_bytes

_LIBRARY: Final = "libisal.so.2"
_BUNDLED: Final = Path(__file__).parents[1] / "libraries" / _LIBRARY  # in the client's wheel
_TABLE_BYTES: Final = 32  # for each coefficient, in the library's tables


def is_there() -> bool:
    """Whether ISA-L is installed."""
    try:
        _library()
    except PosixError:
        return False
    return True


def encode(payload: Sequence[Buffer], data: int, parity: int) -> list[memoryview]:
    """All fragments of the chunk with the bytes of ``payload``, in order of place.

    If the payload is one buffer, its data fragments are views of it, except those that zeros fill up. The payload must
    not change while they are used.

    Raises PosixError(EOPNOTSUPP) if ISA-L is not installed.
    """
    fragments = _cut(memoryview(payload[0] if len(payload) == 1 else b"".join(payload)).cast("B"), data)
    return [*fragments, *_multiplied(fragments, parity, _tables(data, parity))]


def rebuild(fragments: Mapping[int, Buffer], wanted: Sequence[int], data: int, parity: int) -> list[memoryview]:
    """The fragments at the places ``wanted``, from at least ``data`` others by place. Raises as :func:`encode`."""
    sources = tuple(sorted(fragments)[:data])
    assert len(sources) == data, (sorted(fragments), data)
    given = [memoryview(fragments[place]).cast("B") for place in sources]
    return _multiplied(given, len(wanted), _rebuilding_tables(sources, tuple(wanted), data, parity))


def _cut(content: memoryview, data: int) -> list[memoryview]:
    length = fragment_bytes(len(content), data)
    cuts = [content[place * length : (place + 1) * length] for place in range(data)]
    return [cut if len(cut) == length else memoryview(bytes(cut) + bytes(length - len(cut))) for cut in cuts]


def _multiplied(fragments: Sequence[memoryview], count: int, tables: bytes) -> list[memoryview]:
    """The ``count`` fragments that ``tables`` computes from ``fragments``, which are all of one length."""
    length = len(fragments[0])
    assert all(len(fragment) == length for fragment in fragments), [len(fragment) for fragment in fragments]
    made = bytearray(count * length)
    with ExitStack() as held:
        sources = [held.enter_context(_address(fragment)) for fragment in fragments]
        first = held.enter_context(_address(made))
        _library().ec_encode_data(
            length,
            len(sources),
            count,
            tables,
            (ctypes.c_void_p * len(sources))(*sources),
            (ctypes.c_void_p * count)(*(first + at * length for at in range(count))),
        )
    view = memoryview(made).toreadonly()
    return [view[at * length : (at + 1) * length] for at in range(count)]


class _View(ctypes.Structure):
    """Py_buffer (https://docs.python.org/3/c-api/buffer.html). ctypes gives the address of a read-only buffer in no
    other way."""

    _fields_: ClassVar = [
        ("buf", ctypes.c_void_p),
        ("obj", ctypes.py_object),
        ("len", ctypes.c_ssize_t),
        ("itemsize", ctypes.c_ssize_t),
        ("readonly", ctypes.c_int),
        ("ndim", ctypes.c_int),
        ("format", ctypes.c_char_p),
        ("shape", ctypes.c_void_p),
        ("strides", ctypes.c_void_p),
        ("suboffsets", ctypes.c_void_p),
        ("internal", ctypes.c_void_p),
    ]


@contextmanager
def _address(buffer: Buffer) -> Iterator[int]:
    """The address of a contiguous buffer, valid inside the ``with`` block."""
    view = _View()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(buffer), ctypes.byref(view), 0)
    try:
        yield view.buf or 0
    finally:
        ctypes.pythonapi.PyBuffer_Release(ctypes.byref(view))


# --- matrices -------------------------------------------------------------------------------------------------------


@lru_cache(maxsize=64)
def _generator(data: int, parity: int) -> bytes:
    """One row of ``data`` coefficients for each fragment."""
    rows = data + parity
    matrix = ctypes.create_string_buffer(rows * data)
    _library().gf_gen_cauchy1_matrix(matrix, rows, data)
    return matrix.raw[: rows * data]


@lru_cache(maxsize=64)
def _tables(data: int, parity: int) -> bytes:
    return _expanded(_generator(data, parity)[data * data :], data)


@lru_cache(maxsize=1_024)  # tables of up to 32 KiB each
def _rebuilding_tables(sources: tuple[int, ...], wanted: tuple[int, ...], data: int, parity: int) -> bytes:
    """The tables that compute the fragments ``wanted`` from those at ``sources``: the generator's rows for ``wanted``,
    times the inverse of its rows for ``sources``."""
    generator = _generator(data, parity)
    library = _library()
    square = ctypes.create_string_buffer(b"".join(_row(generator, place, data) for place in sources), data * data)
    inverse = ctypes.create_string_buffer(data * data)
    singular = library.gf_invert_matrix(square, inverse, data)
    assert not singular, (sources, data, parity)
    back = inverse.raw
    rows = bytearray()
    for place in wanted:
        row = _row(generator, place, data)
        for column in range(data):
            total = 0
            for at in range(data):
                total ^= library.gf_mul(row[at], back[at * data + column])
            rows.append(total)
    return _expanded(bytes(rows), data)


def _row(generator: bytes, place: int, data: int) -> bytes:
    return generator[place * data : (place + 1) * data]


def _expanded(rows: bytes, data: int) -> bytes:
    tables = ctypes.create_string_buffer(len(rows) * _TABLE_BYTES)
    _library().ec_init_tables(data, len(rows) // data, rows, tables)
    return tables.raw


@lru_cache(maxsize=1)
def _library() -> ctypes.CDLL:
    """Load ISA-L. Raises PosixError(EOPNOTSUPP) if ISA-L is not installed."""
    try:
        library = ctypes.CDLL(str(_BUNDLED) if _BUNDLED.exists() else _LIBRARY)
    except OSError as error:
        text = f"{_LIBRARY}: not installed: an erasure-coded pool needs ISA-L: install libisal2 on this machine"
        raise PosixError(errno.EOPNOTSUPP, text) from error
    integer, pointer, text_ = ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p
    for name, arguments, result in (
        ("gf_gen_cauchy1_matrix", [pointer, integer, integer], None),
        ("gf_invert_matrix", [pointer, pointer, integer], integer),
        ("gf_mul", [ctypes.c_ubyte, ctypes.c_ubyte], ctypes.c_ubyte),
        ("ec_init_tables", [integer, integer, text_, pointer], None),
        ("ec_encode_data", [integer, integer, integer, text_, pointer, pointer], None),
    ):
        function = getattr(library, name)
        function.argtypes, function.restype = arguments, result
    return library
