"""The incarnation of a filesystem, which distinguishes filesystems with the same cluster id. Pure.

The cluster's id is in configurations and on chunkservers, and stays when the metadata are created again or restored.
The incarnation does not: 16 bytes that are made with the filesystem, and again when it is restored from a dump or from
the headers of chunks. One log has one incarnation. The first 8 bytes are the time of the restore in nanoseconds, or 0:
a node that meets two incarnations knows which of them has ended. The rest is random.

**The later restore wins, and nothing else wins over anything.** Two filesystems that were both created under one id do
not mix, and neither replaces the other.

A group from a release without incarnations has an empty one, which counts like any other, as never restored.
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

import xxhash

_TIME_BYTES: Final = 8
INCARNATION_BYTES: Final = 16
SESSIONS_SKIPPED: Final = 1 << 20
"""By how much the first session number after a restore is above the last one in the dump."""


def made_of(parts: Iterable[bytes], restored_ns: int = 0) -> bytes:
    """An incarnation that is determined by ``parts``. For a different one each time, pass random parts."""
    digest = xxhash.xxh3_64()
    for part in parts:
        digest.update(len(part).to_bytes(8, "big"))
        digest.update(part)
    return restored_ns.to_bytes(_TIME_BYTES, "big") + digest.digest()


def restored_ns(incarnation: bytes) -> int:
    return int.from_bytes(incarnation[:_TIME_BYTES], "big")


def is_newer(one: bytes, other: bytes) -> bool:
    """Whether ``other`` has ended because of ``one``."""
    return restored_ns(one) > restored_ns(other)


def are_alike(one: bytes, other: bytes) -> bool:
    """Whether both are of the same parts, whenever they were made."""
    return one[_TIME_BYTES:] == other[_TIME_BYTES:]


def described(incarnation: bytes) -> str:
    """Describe an incarnation for people: "restored at 2026-01-31 12:00:00 UTC"."""
    when = restored_ns(incarnation)
    return (
        f"restored at {datetime.fromtimestamp(when // 10**9, UTC):%Y-%m-%d %H:%M:%S} UTC" if when else "never restored"
    )
