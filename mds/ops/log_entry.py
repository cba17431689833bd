"""One entry of the replicated log: the leader's time and the commands of many sessions. Pure.

An entry is one byte with its format, then msgpack. Each version of the cluster (:mod:`shoalfs.base.versions`) has a
format of its own, and the first entry of that format raises the cluster's version. `mds/store/replay.py` says how the
formats up to 19 differ. Format 20 adds the features of version 17, which docs/internals/formats.md lists.

A program that does not know a format must not apply such an entry, because it would reach another state. Older
entries have the same result as in the programs that wrote them. The commands' bodies are the bytes that the clients
sent. An empty entry is the no-op with which a leader begins its term; it is never encoded here.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import StorageFailed
from shoalfs.base.ids import SessionId
from shoalfs.base.method import Message
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from shoalfs.mds.messages import Command
from shoalfs.mds.store.replay import FIRST_VERSION, FIRST_VERSION_FORMAT

_AHEAD: Final = FIRST_VERSION_FORMAT - FIRST_VERSION  # by so much a format is above the version of its cluster
_KNOWN_VERSIONS: Final = frozenset(bytes([number]) for number in range(1, NEWEST_VERSION + _AHEAD + 1))
_TIME_MAX_NS: Final = (1 << 63) - 1


class LogEntry(Message, frozen=True):
    now_ns: int
    commands: tuple[tuple[SessionId, Command], ...]
    is_full: bool = False


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(LogEntry)


def encode_entry(
    now_ns: int,
    commands: Sequence[tuple[SessionId, Command]],
    *,
    is_full: bool = False,
    cluster_version: int = OLDEST_VERSION,
) -> bytes:
    """Encode commands as one entry of the log.

    ``now_ns`` is the leader's clock; applying the entry makes it monotone. ``is_full``: the leader's metadata store is
    full.
    """
    return bytes([cluster_version + _AHEAD]) + _encoder.encode((now_ns, commands, is_full))


def cluster_version_of(data: bytes) -> int:
    """Return the version that the cluster has at least, from this entry on."""
    return max(data[0] - _AHEAD, FIRST_VERSION)


def decode_entry(data: bytes) -> LogEntry:
    """Decode an entry of the log.

    Raises StorageFailed if the entry cannot be decoded: a newer program wrote it, or the log is damaged. A node that
    skipped a committed entry would differ from the others forever.
    """
    if bytes(data[:1]) not in _KNOWN_VERSIONS:
        raise StorageFailed(
            f"a log entry has format {data[:1].hex() or 'nothing'}; this program reads {max(_KNOWN_VERSIONS).hex()}"
        )
    try:
        entry = _decoder.decode(memoryview(data)[1:])
    except msgspec.DecodeError as error:
        raise StorageFailed(f"a log entry does not decode: {error}") from error
    if not 0 <= entry.now_ns <= _TIME_MAX_NS:
        raise StorageFailed(f"a log entry is stamped {entry.now_ns}")
    return entry
