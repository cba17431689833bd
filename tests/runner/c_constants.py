"""Writes transport/native/constants.h from Python's definitions: ``python -m tests.runner.c_constants``.

The header is committed, because the extensions are compiled before the package can be imported. A test compares it.
"""

import enum
import importlib
import operator
import re
from pathlib import Path

from shoalfs.base.method import Method

HEADER = Path(__file__).resolve().parents[2] / "transport/native/constants.h"

# By module: NAME, or NAME_IN_C=name_in_python. `definitions` says what each kind of value becomes.
SHARED = {
    "base.checksum": "BLOCK_HASH_BYTES CHUNK_HASH_BYTES",
    "base.errors": """CODE_DEADLINE_EXCEEDED=DeadlineExceeded.code CODE_PROTOCOL_VIOLATION=ProtocolViolation.code
        CODE_BAD_MESSAGE=BadMessage.code CODE_CHUNK_MISSING=ChunkMissing.code CODE_CHUNK_CORRUPT=ChunkCorrupt.code
        CODE_DECLINED=Declined.code""",
    "base.ids": "CHUNK_SEQUENCE_BITS CHUNK_SEQUENCE_MAX",
    "base.limits": """BLOCK_BYTES CHUNK_BYTES_MAX NAME_BYTES_MAX PAGE_BYTES FUSE_IO_BYTES_MAX READAHEAD_BYTES_MAX
        FUSE_TIMEOUT_S_MAX READAHEAD_STEP_BYTES
        READAHEAD_BYTES_MIN CHUNK_BYTES_DEFAULT FETCH_BATCH_MAX LISTING_BYTES_MAX READDIR_ENTRIES_MAX READDIR_NAMES_MAX
        FRAME_CONTROL_BYTES_MAX=CONTROL_BYTES_MAX FRAME_PAYLOAD_BYTES_MAX=PAYLOAD_BYTES_MAX
        FRAME_ERROR_BYTES_MAX=ERROR_TEXT_BYTES_MAX STALL_TIMEOUT_MS DISK_STALL_MS RECORD_ALIGN_BYTES DIRECT_BYTES_MIN
        GET_MANY_BYTES_MAX GET_MANY_CHUNKS_MAX GET_MANY_CHUNK_BYTES_MAX RDMA_CREDITS RDMA_CREDITS_KEPT
        RDMA_MESSAGE_BYTES RDMA_BULK_SLOTS RDMA_BULK_SLOT_BYTES RDMA_SIGNAL_EVERY
        CONTENT_EXTENTS_MAX FETCH_EXTENTS_MAX HELLO_BYTES_MAX RECEIVE_SCRATCH_BYTES REQUEST_TIMEOUT_MS_MAX
        TIME_STEP_NS""",
    "base.metrics.timings": "TIMING_BOUNDS_S=BOUNDS_S",
    "base.permit": "PERMIT_BYTES PERMIT_HASH_BYTES=_HASH_BYTES",
    "base.snapshot_numbers": "SNAPSHOTS_NAME",
    "chunkserver.client.messages": "METHOD_GET=GET METHOD_GET_MANY=GET_MANY",
    "chunkserver.client.node_cache": "TOUCH_S CACHE_PART_BYTES CACHE_FRAGMENT_PARTS CACHE_FOLDERS",
    "chunkserver.store.index": "PACKED_ROW_BYTES",
    "chunkserver.store.record": "RECORD_MAGIC=MAGIC RECORD_FORMAT=FORMAT RECORD=State",
    "fs.base.fetch_ioctl": "FETCH_IOCTL=_FETCH",
    "fs.base.memory": "FETCHES_MAX",
    "fs.engine.interface": "COUNTER=COUNTERS",
    "fs.fuse.page_helper": "FOR_THREAD_IOCTL",
    "fs.meta.open_handles": "OPENED_NATIVELY",
    "fs.native.interface": "PART=Part OUTSIDERS_MAX",
    "fs.native.miss_interface": "READER_LINKS_MAX UNOPENED_MAX",
    "fs.native.protocol": "SECTOR_BYTES BLOCK_SIZE_BYTES",
    "fs.pending.calls.native_creates": "GRANTS_MAX=_GRANTS_MAX",
    "mds.client.ample_owners": "OWNERS_MAX",
    "mds.messages.grants": "UNMAPPED_ID=NOBODY",
    "mds.messages.reads": "FETCHED=Fetched DIR_ENTRY=DirEntry",
    "mds.messages.records": "INODE=Inode EXTENT=Extent STORAGE=Storage",
    "mds.model.access.ids": "ALL_READ",
    "fs.handover.write_recorder": "RECORDER_SLOTS_AT RECORDER_ENTRIES_MAX",
    "fs.vfs.write_gathering": "GATHERED_HANDLES_MAX",
    "mds.query.listings": "LISTED_ENTRY_BYTES=_ENTRY_BYTES",
    "mds.readers.native": """METHOD_READER_LOOKUP=READER_LOOKUP METHOD_READER_LIST=READER_LIST
        METHOD_READER_LOOKUP_MANY=READER_LOOKUP_MANY
        METHOD_READER_FETCH=READER_FETCH READER_PAYLOAD_BYTES_MAX=READER_FETCH.reply_payload_bytes_max
        READER_STATES_MAX=STATES_MAX""",
    "mds.store.lmdb_store": "STORE_VALUE_BYTES_MAX=_VALUE_BYTES_MAX",
    "mds.messages.jobs": "LIMITS_MAX BURST_MS",
    "mds.store.long_values": "STORE_PIECES=PIECES STORE_PIECE_BYTES=PIECE_BYTES",
    "mds.store.read_around": "STORE_WINDOW_BYTES=WINDOW_BYTES STORE_SEQUENTIAL_WINDOWS=SEQUENTIAL_WINDOWS",
    "mds.store.records": "DENTRY=Dentry LISTING_ROW=ListingRow",
    "process.config": "RECEIVERS_MAX",
    "transport.native.payloads": "JOB=Kind JOB_BYTES_MIN",
    "transport.native.sockets": "NEWS_INPUT NEWS_OUTPUT NEWS_END",
    "transport.wire.frame": """FRAME_MAGIC=MAGIC FRAME_VERSION FRAME_HEADER_BYTES=HEADER_BYTES FRAME=Kind
        LARGE_BODY_BYTES WIRE=State""",
}


def definitions(name: str, value: object) -> dict[str, object]:
    if isinstance(value, Method):
        return {name: value.number}
    if isinstance(value, enum.EnumType):
        return {f"{name}_{member.name}": member.value for member in value}
    if fields := getattr(value, "__struct_fields__", ()):  # a message travels as an array
        positions = {f"{name}_FIELD_{field.upper()}": index for index, field in enumerate(fields)}
        return positions | {f"{name}_FIELD_COUNT": len(fields)}
    if isinstance(value, bytes):
        text = re.sub(rb"[^\w ]", lambda found: b"\\%03o" % found[0][0], value).decode()
        return {name: f'"{text}"'}
    if isinstance(value, tuple) and isinstance(value[0], str):
        return {f"{name}_{item.upper()}": index for index, item in enumerate(value)} | {f"{name}_COUNT": len(value)}
    if isinstance(value, tuple):
        return {name: "{" + ", ".join(map(str, value)) + "}", f"{name}_COUNT": len(value)}
    assert isinstance(value, int), f"{name}: {value!r} has no form in C"
    return {name: f"({value})" if value < 0 else f"{value:#x}u" if value >> 30 else int(value)}


def header() -> str:
    lines = ["/* Generated by `python -m tests.runner.c_constants`. Do not edit. */", "#pragma once"]
    for path, names in SHARED.items():
        module = importlib.import_module(f"shoalfs.{path}")
        lines += ["", f"/* {path.replace('.', '/')}.py */"]
        for entry in names.split():
            in_c, _, in_python = entry.partition("=")
            found = definitions(in_c, operator.attrgetter(in_python or in_c)(module))
            lines += [f"#define {name} {value}" for name, value in found.items()]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    HEADER.write_text(header())
