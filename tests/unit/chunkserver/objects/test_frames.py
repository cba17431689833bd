"""Compressed objects: read in parts, verified, bounded, and beside those of every earlier format."""

import json
import tarfile
import tracemalloc
from compression import zstd
from pathlib import Path

import pytest

from chunkserver_support import CLUSTER
from harness.in_process.object_targets import content, get, put
from shoalfs.base.errors import ChunkCorrupt
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.chunkserver.objects import frames, heads
from shoalfs.chunkserver.store import record

TEXT = content(1, MIB + 7).hex().encode()


@pytest.fixture
def store(world):
    world.compresses = True
    return world.open()


def test_each_block_of_a_compressed_chunk_is_read_by_itself(world, store):
    put(store, 1, TEXT[:999], durable=False)
    put(store, 2, TEXT)
    assert store.survey(clears=False).stored_bytes < 0.6 * len(TEXT)
    fetched, whole = [], world.bucket.read_ranges
    world.bucket.read_ranges = lambda name, ranges: fetched.extend(ranges) or whole(name, ranges)
    for start in range(0, len(TEXT), BLOCK_BYTES):
        assert bytes(store.reader.get(ChunkId(2), start, 1).data) == TEXT[start : start + BLOCK_BYTES]
    assert max(length for _, length in fetched) < 2 * frames.FRAME_BYTES
    assert (get(store, 1), get(store, 2)) == (TEXT[:999], TEXT)


def test_what_does_not_shrink_is_stored_plain(world, store):
    put(store, 1, content(1, MIB))
    assert world.bucket.objects[world.bucket.names("data")[0]].startswith(record.MAGIC)
    assert get(store, 1) == content(1, MIB)


@pytest.mark.parametrize("at", [0, 5, 20, 50_000])
def test_a_damaged_frame_costs_only_its_own_blocks(world, store, at):
    put(store, 1, TEXT)
    world.bucket.altered = lambda name, data: data[:at] + bytes(8) + data[at + 8 :]
    with pytest.raises(ChunkCorrupt):
        get(store, 1)
    assert bytes(store.reader.get(ChunkId(1), MIB, MIB).data) == TEXT[MIB : 2 * MIB]


def test_frames_that_hold_gigabytes_yield_what_is_asked_for():
    bomb = zstd.compress(bytes(frames.FRAME_BYTES)) * 20_000
    huge = zstd.compress(bytes(64 * MIB))
    tracemalloc.start()
    try:
        assert len(frames.plain_range(bomb, 0, 100)) == 100
        assert not frames.plain_range(huge, 0, 100)
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("borders", [[0], [0, 5, 9], [9, 5], [0, 1 << 31], range(9_999)])
def test_borders_that_do_not_fit_are_damage(world, borders):
    put(world.open(), 1, TEXT[:999])
    head = world.bucket.objects[heads.data_name(1)][:4096]
    assert heads.decode(heads.encode([head], [0, 5]), number=1, cluster_id=CLUSTER)
    with pytest.raises(ChunkCorrupt):
        heads.decode(heads.encode([head], borders), number=1, cluster_id=CLUSTER)


@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.parametrize("form", [1, 2])
def test_a_bucket_of_each_format_is_read_and_added_to(world, form, compresses):
    with tarfile.open(Path(__file__).with_name(f"bucket-format-{form}.tar.xz")) as archive:
        world.bucket.objects = {member.name: archive.extractfile(member).read() for member in archive}
    world.compresses = compresses
    store = world.open()
    put(store, 4, TEXT)
    assert [get(store, n) for n in (1, 2, 3, 4)] == [*(content(n, 1000) * (100 * n) for n in (1, 2, 3)), TEXT]
    assert json.loads(world.bucket.objects["target.json"])["format"] == (2 if compresses else form)
