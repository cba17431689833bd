"""The checksum on every row of the store. Pure.

A stored value is 8 bytes of xxh3-64, then the value. The hash also covers the key, so a row under a wrong key is
noticed; the key's length is the seed, so bytes cannot move between key and value unnoticed.

It detects damage (a bad disk, a bad page, a stray write), not deliberate changes.
"""

from collections.abc import Iterator, Mapping, Sequence
from operator import add, itemgetter
from typing import Final

from xxhash import xxh3_64_digest

from shoalfs.base.errors import DamagedRecord

SEAL_BYTES: Final = 8
_value_of: Final = itemgetter(slice(SEAL_BYTES, None))


def seal(key: bytes, value: bytes) -> bytes:
    """Return ``value`` with its checksum, as it is stored under ``key``."""
    digest: bytes = xxh3_64_digest(key + value, len(key))
    return digest + value


def seal_all(rows: Mapping[bytes, bytes]) -> Iterator[tuple[bytes, bytes]]:
    """As :func:`seal`, with the keys, and without bytecode for each row."""
    digests = map(xxh3_64_digest, map(add, rows, rows.values(), strict=True), map(len, rows), strict=True)
    return zip(rows, map(add, digests, rows.values(), strict=True), strict=True)


def unseal(key: bytes, stored: bytes) -> bytes:
    """The value without its checksum. Raises DamagedRecord if ``stored`` is not what :func:`seal` made for this key."""
    value = stored[SEAL_BYTES:]
    if not stored.startswith(xxh3_64_digest(key + value, len(key))):
        raise DamagedRecord(f"the metadata record {readable(key)} does not match its checksum", key)
    return value


def unseal_all(keys: Sequence[bytes], stored: Sequence[bytes]) -> list[bytes] | None:
    """As :func:`unseal`, without bytecode for each row. None if any of them does not match."""
    values = list(map(_value_of, stored))
    digests = map(xxh3_64_digest, map(add, keys, values, strict=True), map(len, keys), strict=True)
    return values if all(map(bytes.startswith, stored, digests, strict=True)) else None


def readable(key: bytes) -> str:
    """A key for people: its prefix, its inode or id as a number, and the rest as text or hex."""
    prefix, fixed, rest = key[:1], key[1:9], key[9:]
    head = prefix.decode("ascii", "replace")
    if prefix in b"MU" or len(fixed) < 8:
        return f"{head} {key[1:]!r}" if prefix != b"U" else f"{head} {key[1:].hex()}"
    text = f"{head} {int.from_bytes(fixed, 'big')}"
    if len(rest) == 8 and prefix in b"EXnzq":
        return f"{text} {int.from_bytes(rest, 'big')}"
    return f"{text} {rest!r}" if rest else text
