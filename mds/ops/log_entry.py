"""One entry of the replicated log: the leader's time and the commands of many sessions. Pure.

An entry is a version byte, then msgpack. Each version adds something to the one before:

====== ====================================================================================================
2      the work of one command is bounded (:mod:`shoalfs.mds.store.bounds`); one of version 1 does all its work at
       once
3      files that are created with extents
4      files that are created with attributes
5      merged extents (MERGE_EXTENTS)
6      it says whether the metadata store is full, and then commands that enlarge it are refused; whiteouts
       (RENAME); access times (NOTE_READS); the time of the write in commits
7      pools of more than 48 targets get their placement groups in steps (:mod:`shoalfs.mds.cluster.new_groups`);
       batches of changes of names that a mount has made already (STEPS)
8      quotas (SET_QUOTA, REMOVE_QUOTA, COUNT_OPEN, DISCARD_CHUNKS); grants and realms; the roster has its own size
       limit
9      inline extents; a step may be a link
10     scratch and cache directories (SET_SCRATCH, EVICT_FILE); sealed files (SETXATTR of `system.shoal.seal`)
11     a file with its contents and extended attributes, in the place of another (PUT_FILE)
12     file types in rows `E`
13     snapshots of directories (CREATE_SNAPSHOT, CONFIRM_SNAPSHOT, REMOVE_SNAPSHOT, SWEEP_SNAPSHOT, SET_SCHEDULE,
       NOTE_BACKUP); a commit that replaces the inline bytes; a create with the time of its directory
14     a commit with the file's ctime; a step that sets an extended attribute, or commits inline bytes
15     a commit that is promised; NOTE_SILENCE; DATE_DIRECTORY; a step that links chunks; no step after a refused
       one; a `Quota` notes how many sessions had ended when its overdraft began
16     limits of jobs (SET_LIMIT); the change log (SET_CHANGE_LOG, TEND_CHANGE_LOG, FINISH_WRITES), for which a
       commit names its user, and a create says whether the file is closed; a create with the time of its claim;
       DATE_DIRECTORY keeps the mtime; a step may be a day old, and the trash counts from its entry
17     the overdraft of a quota covers large credits; REAP records the sizes of garbage; MERGE_EXTENTS packs extents
       that are not adjacent; the change log marks permissions that add no reader; a limit may be for all jobs of a
       user; a command removes fewer extents and kept rows at a time
18     ALLOCATE and CLONE_RANGE remove cut-off extents before a quota refuses them; default quotas, and quotas
       without a limit; RESTORE_OWN, and a row `Q` names who removed the file; SET_UPKEEP records the time of a
       dump; CHANGE_GRANTS stores the networks for cleartext; all garbage has its size; REAP marks a file that it
       has partly removed; a step that is older than its directory's ctime keeps that, and still moves the mtime
19     the trash records the removing process, keeps every name of a hard link (rows `u`), and notes early purges;
       each of its entries has a microsecond of its own; PURGE_OWN;
       quotas count open files in the trash (rows `h`) and large extended attributes, keep hard links within their
       tree, and refuse no promised change;
       a create with the time of its claim gives the directory that ctime; DATE_DIRECTORY stores the times that it
       names; an entry whose time is before the last one's is a microsecond later than that; a file's first
       bytes may keep its ctime
====== ====================================================================================================

Version 8 is written in a cluster of the first version (:mod:`shoalfs.base.versions`). Each later
version of the cluster has the next number, and the first entry with that number raises the cluster's version.

A program that does not know a version must not apply such an entry, because it would reach another state. Older
entries have the same result as in the programs that wrote them. The commands' bodies are the bytes that the clients
sent. An empty entry is the no-op with which a leader begins its term; it is never encoded here.
"""

from collections.abc import Sequence
from functools import cache
from typing import Final, NamedTuple

import msgspec

from shoalfs.base.errors import StorageFailed
from shoalfs.base.ids import SessionId
from shoalfs.base.method import Message
from shoalfs.base.versions import FIRST_VERSION, NEWEST_VERSION
from shoalfs.mds.messages import Command

_VERSION: Final = b"\x08"
_AHEAD: Final = _VERSION[0] - FIRST_VERSION  # by so much the number of an entry is above the version of its cluster
_KNOWN_VERSIONS: Final = frozenset(bytes([number]) for number in range(1, NEWEST_VERSION + _AHEAD + 1))
_TIME_MAX_NS: Final = (1 << 63) - 1


class LogEntry(Message, frozen=True):
    now_ns: int
    commands: tuple[tuple[SessionId, Command], ...]
    is_full: bool = False


class Rules(NamedTuple):
    """What the version of an entry means for its commands."""

    cluster_version: int  # at least, from this entry on
    is_bounded: bool
    has_v6_rules: bool
    has_large_pools: bool
    has_grants: bool


@cache
def rules_of(version: int) -> Rules:
    """Return the rules by which an entry is applied, given its first byte."""
    return Rules(max(version - _AHEAD, FIRST_VERSION), version >= 2, version >= 6, version >= 7, version >= 8)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(LogEntry)


def encode_entry(
    now_ns: int,
    commands: Sequence[tuple[SessionId, Command]],
    *,
    is_full: bool = False,
    cluster_version: int = FIRST_VERSION,
) -> bytes:
    """Encode commands as one entry of the log.

    ``now_ns`` is the leader's clock; applying the entry makes it monotone. ``is_full``: the leader's metadata store is
    full.
    """
    return bytes([cluster_version + _AHEAD]) + _encoder.encode((now_ns, commands, is_full))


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
