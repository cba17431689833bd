"""Writes the headers of a target's chunks as JSON lines, for a rescue when all metadata is lost.

::

    {"shoal_headers": 1, "cluster_id": HEX, "uuid": HEX}
    {"chunk": 281474976710657, "ino": 5, "offset": 0, "bytes": 4194304, "hash": HEX}
    {"chunk": ..., "fragment": {"place": 0, "data": 4, "parity": 2, "chunk_bytes": 16777216, "hashes": HEX}}
    ...
    {"end": true, "chunks": N}

The chunkserver must not run, because this takes its lock. Nothing is changed. Damaged records are left out, as they
would be left out of the index. With ``deep`` all data is read, and chunks that do not match their hash are left out,
too.
"""

import json
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final

from shoalfs.base.errors import UserError
from shoalfs.base.fragments import Fragment
from shoalfs.chunkserver.store import record, segment_scan
from shoalfs.chunkserver.store.disk import Disk
from shoalfs.chunkserver.store.segments import parse_name
from shoalfs.chunkserver.store.target_dir import read_target_file

VERSION: Final = 1


Headers = Iterator[tuple[record.Header, Fragment | None]]


def lines(
    disk: Disk, path: str, *, deep: bool = False, others: Callable[[str, bytes], Headers] | None = None
) -> Iterator[bytes]:
    """Yield a line for the target, and one for each of its chunks.

    Raises UserError if it is no target directory or in use, OSError. ``others``: the headers of chunks that are not in
    the directory itself, by its path and cluster.
    """
    try:
        made = read_target_file(disk, path)
    except FileNotFoundError as error:
        raise UserError(f"headers: {path}: no directory of a target: there is no target.json") from error
    lock = disk.open(f"{path}/lock", create=True)
    try:
        if not disk.lock(lock):
            raise UserError(f"{path}: a chunkserver uses it: stop it first")
        yield _line({"shoal_headers": VERSION, "cluster_id": made.cluster_id, "uuid": made.uuid})
        count = 0
        cluster_id = bytes.fromhex(made.cluster_id)
        elsewhere = others(path, cluster_id) if others is not None else ()
        for header, fragment in chain(_live(disk, path, cluster_id, deep=deep), elsewhere):
            count += 1
            said: dict[str, Any] = {
                "chunk": header.chunk,
                "ino": header.ino,
                "offset": header.offset_bytes,
                "bytes": header.chunk_bytes,
                "hash": header.chunk_hash.hex(),
            }
            if fragment is not None:
                said["fragment"] = {
                    "place": fragment.place,
                    "data": fragment.data,
                    "parity": fragment.parity,
                    "chunk_bytes": fragment.chunk_bytes,
                    "hashes": fragment.hashes.hex(),
                }
            yield _line(said)
        yield _line({"end": True, "chunks": count})
    finally:
        disk.close(lock)


def _live(disk: Disk, path: str, cluster_id: bytes, *, deep: bool) -> Headers:
    folder = f"{path}/segments"
    for name in sorted(disk.list_dir(folder)):
        parsed = parse_name(name)
        if parsed is None:
            continue
        fd = disk.open(f"{folder}/{name}")
        try:
            segment = segment_scan.Segment(disk, fd, parsed[0], cluster_id, disk.size(fd))
            for item in segment_scan.walk(segment, 0):
                if (
                    not isinstance(item, segment_scan.Found)
                    or not item.whole
                    or item.header.state is not record.State.LIVE
                ):
                    continue
                if not deep or not segment_scan.check_data(segment, item.header):
                    head = segment.read(item.header.position_bytes, item.header.data_offset)
                    yield item.header, record.fragment_in(head, item.header)
        finally:
            disk.close(fd)


def _line(value: dict[str, Any]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"
