"""Long values in the metadata store, in pieces that each fill one page of LMDB. Pure.

For a value longer than a page, LMDB searches its whole list of free pages for neighbouring ones: 10 ms with 200,000
free pages. A single page is found at once, and no free page stays unused.

The first piece is stored under the row's key; the others behind all rows, under PIECES, the row's key and their number.
Every piece but the last has exactly PIECE_BYTES. So a stored value of that length may continue, and its next piece is
looked up. A value of any other length is complete: also the longer ones that releases before format 3 of the store
wrote, which stay as they are.
"""

from typing import Final, Protocol

PIECE_BYTES: Final = 4096 - 16  # a page of the smallest size, less its header
PIECES: Final = b"\xff"  # no row's key begins with this
_NUMBER_BYTES: Final = 1


class Readable(Protocol):
    def get(self, key: bytes) -> bytes | None: ...


class Rows(Readable, Protocol):
    """What this module needs of an LMDB transaction."""

    def replace(self, key: bytes, value: bytes) -> bytes | None: ...
    def delete(self, key: bytes) -> bool: ...


def get(rows: Readable, key: bytes) -> bytes | None:
    stored = rows.get(key)
    return stored if stored is None or len(stored) != PIECE_BYTES else whole(rows, key, stored)


def whole(rows: Readable, key: bytes, first: bytes) -> bytes:
    """The whole value, whose first piece is ``first``."""
    if len(first) != PIECE_BYTES:
        return first
    parts = [first]
    while len(parts[-1]) == PIECE_BYTES and (piece := rows.get(_place(key, len(parts)))) is not None:
        parts.append(piece)
    return b"".join(parts)


def put(rows: Rows, key: bytes, value: bytes) -> None:
    """The pieces are written one after another, so that they lie together on the disk."""
    if (before := rows.replace(key, value[:PIECE_BYTES])) is not None:
        forget(rows, key, before)
    for start in range(PIECE_BYTES, len(value), PIECE_BYTES):
        rows.replace(_place(key, start // PIECE_BYTES), value[start : start + PIECE_BYTES])


def delete(rows: Rows, key: bytes) -> bool:
    if (before := rows.get(key)) is not None:
        forget(rows, key, before)
    return rows.delete(key)


def forget(rows: Rows, key: bytes, first: bytes) -> None:
    """Remove all pieces of a value except the first."""
    number = 1
    if len(first) == PIECE_BYTES:
        while rows.delete(_place(key, number)):
            number += 1


def _place(key: bytes, number: int) -> bytes:
    return PIECES + key + number.to_bytes(_NUMBER_BYTES, "big")
