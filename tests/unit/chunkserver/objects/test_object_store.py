"""Chunks in objects: packed, read in parts, verified, deleted, merged, found again."""

import json

import pytest

from harness.in_process.object_targets import chunks, content, get, hash_of, put
from shoalfs.base.errors import (
    ChunkConflict,
    ChunkCorrupt,
    ChunkMissing,
    TargetDown,
    TargetFull,
    UserError,
)
from shoalfs.base.ids import ChunkId, chunk_id
from shoalfs.base.limits import KIB, MIB
from shoalfs.chunkserver.objects import heads, kept_headers, uploads
from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.store import header_export
from shoalfs.chunkserver.store.disk import RealDisk


def test_staged_chunks_are_uploaded_together_by_one_sync(world):
    store = world.open()
    data = {number: content(number, 100_000 + number) for number in range(1, 30)}
    for number, one in data.items():
        assert put(store, number, one, durable=False) == 0
    assert not world.bucket.names("data"), "nothing is uploaded before somebody asks for it"
    store.sync(0)
    assert len(world.bucket.names("data")) == len(world.bucket.names("heads")) == 1
    assert store._staging.live_bytes == 0
    assert {number: get(store, number) for number in data} == data


@pytest.mark.long
def test_more_than_an_object_holds_goes_into_several(world):
    store = world.open()
    for number in range(1, 10):
        put(store, number, content(number, 8 * MIB), durable=False)
    store.sync(0)
    sizes = [len(world.bucket.objects[name]) for name in world.bucket.names("data")]
    assert len(sizes) == 2
    assert 64 * MIB < max(sizes) < 65 * MIB, "a mover syncs 64 MiB at a time, and that should be one object"
    assert get(store, 9) == content(9, 8 * MIB)


def test_chunks_of_a_file_lie_together_and_in_order_whatever_their_groups(world, monkeypatch):
    monkeypatch.setattr(uploads, "OBJECT_BYTES_MAX", 4_000)
    store, data = world.open(), content(1, 1_000)
    places = [(1, 2), (1, 0), (1, 3), (1, 1), (2, 1), (3, 0), (2, 0), (2, 2)]  # inode and offset, as they were made
    ids = {place: chunk_id(1 + sequence % 3, sequence) for sequence, place in enumerate(places, 1)}
    for (ino, offset), chunk in ids.items():
        store.put(chunk=chunk, ino=ino, offset_bytes=offset, data=[data], expected_hash=hash_of(data))
    store.sync(0)
    rows = [store.verify(ids[place], deep=False) for place in sorted(places)]
    for together in rows[:4], rows[4:]:
        assert len({row.segment for row in together}) == 1
        assert together == sorted(together)


def test_a_read_fetches_only_the_blocks_that_it_needs(world):
    store = world.open()
    data = content(1, 300 * KIB)
    put(store, 5, data)
    fetched = []
    whole = world.bucket.read_ranges
    world.bucket.read_ranges = lambda name, ranges: fetched.append(ranges) or whole(name, ranges)
    blocks = store.reader.get(ChunkId(5), 70 * KIB, 10)
    assert (blocks.offset_bytes, bytes(blocks.data)) == (64 * KIB, data[64 * KIB : 128 * KIB])
    assert [[length for _, length in ranges] for ranges in fetched] == [[64 * KIB]]


def test_neighbours_are_read_with_one_request(world):
    store = world.open()
    for number in range(1, 9):
        put(store, number, content(number, 70_000), durable=False)
    store.sync(0)
    put(store, 9, content(9, 70_000), durable=False)
    world.bucket.calls.clear()
    found = store.reader.get_many([ChunkId(n) for n in (3, 99, 1, 9, 8)], MIB, MIB)
    assert isinstance(found[1], ChunkMissing)
    assert [bytes(found[at].data) for at in (0, 2, 3, 4)] == [content(n, 70_000) for n in (3, 1, 9, 8)]
    assert [call for call, _ in world.bucket.calls] == ["read_ranges"]


def test_wrong_bytes_are_read_again_and_then_are_a_damaged_chunk(world):
    store = world.open()
    put(store, 1, content(1, 100_000))
    put(store, 2, content(2, 100_000))
    lies = [1]

    def altered(name: str, data: bytes) -> bytes:
        return data[:-5000] + bytes(5000) if name.startswith("data") and (lies and lies.pop()) else data

    world.bucket.altered = altered
    assert get(store, 1) == content(1, 100_000), "a connection may damage bytes once"
    name = world.bucket.names("data")[0]
    world.bucket.objects[name] = world.bucket.objects[name][:50_000]
    with pytest.raises(ChunkCorrupt):
        get(store, 1)
    with pytest.raises(ChunkCorrupt):
        store.verify(ChunkId(1), deep=True)
    assert get(store, 2) == content(2, 100_000)
    assert not store.failed, "a damaged chunk is no dead target"
    put(store, 1, content(1, 100_000), replaces_other=True)
    assert store.verify(ChunkId(1), deep=True).chunk_bytes == 100_000


def test_an_object_that_is_gone_is_a_damaged_chunk(world):
    store = world.open()
    put(store, 1, content(1, 70_000))
    world.bucket.objects.pop(world.bucket.names("data")[0])
    with pytest.raises(ChunkCorrupt, match="no such object"):
        get(store, 1)
    assert not store.failed


def test_the_same_chunk_again_is_accepted_and_another_one_is_not(world):
    store = world.open()
    put(store, 1, content(1, 70_000))
    assert put(store, 1, content(1, 70_000)) == 1, "it is durable already"
    with pytest.raises(ChunkConflict):
        put(store, 1, content(2, 70_000))
    put(store, 1, content(2, 70_000), replaces_other=True)
    assert get(store, 1) == content(2, 70_000)
    assert chunks(store) == [1]


def test_unreachable_store_gives_no_receipt_but_is_not_failed(world):
    store = world.open()
    put(store, 1, content(1, 70_000))
    put(store, 2, content(2, 70_000), durable=False)
    world.bucket.away()
    with pytest.raises(TargetDown, match="SlowDown"):
        store.sync(0)
    with pytest.raises(StoreAway):
        get(store, 1)
    assert get(store, 2) == content(2, 70_000), "what is staged can be read"
    assert not store.failed, "it may have been one request"
    world.now_s += 20
    with pytest.raises(StoreAway):
        get(store, 1)
    assert "does not answer" in store.failed
    assert "SlowDown" in store.failed
    with pytest.raises(TargetDown, match="does not answer"):
        put(store, 3, content(3, 70_000), durable=False)
    world.bucket.back()
    with pytest.raises(StoreAway, match="SlowDown"):
        get(store, 1)  # at once, without a request
    store.beat()
    assert get(store, 1) == content(1, 70_000)
    assert not store.failed
    store.sync(0)
    assert len(world.bucket.names("data")) == 2


def test_upload_with_a_lost_answer_is_repeated_with_a_new_number(world):
    store = world.open()
    put(store, 1, content(1, 70_000), durable=False)

    def lose(call: str, name: str) -> None:
        if name.startswith("data"):
            world.bucket.back()
            raise StoreAway("no answer within 60 s")

    world.bucket.after = lose
    with pytest.raises(StoreAway):
        store.sync(0)
    store.sync(0)
    assert get(store, 1) == content(1, 70_000)
    assert len(world.bucket.names("data")) == 2, "the first one has no heads, and is a leftover"
    assert len(world.bucket.names("heads")) == 1


def test_a_store_that_takes_no_writes_is_down_and_still_read(world):
    store = world.open()
    put(store, 1, content(1, 70_000))

    def full(call: str, name: str) -> None:
        if call in ("create", "replace"):
            raise StoreAway("it answers 403 QuotaExceeded")

    world.bucket.away()
    store.beat()
    world.now_s += 20
    world.bucket.before = full
    store.beat()
    assert get(store, 1) == content(1, 70_000)
    assert "QuotaExceeded" in store.failed


def test_tiny_chunks_do_not_make_a_huge_object(world):
    store = world.open()
    put(store, 1, b"x", durable=False)
    groups = uploads.grouped(store.rows_of([ChunkId(1)]) * (heads.RECORDS_MAX + 1))
    assert list(map(len, groups)) == [heads.RECORDS_MAX, 1]


def test_an_object_without_live_chunks_is_removed(world):
    store = world.open()
    put(store, 1, content(1, 70_000))
    store.delete([ChunkId(1), ChunkId(9)])
    assert chunks(store) == []
    with pytest.raises(ChunkMissing):
        get(store, 1)
    world.now_s += 60
    while store.reclaim_space():
        pass
    assert not world.bucket.names("heads") + world.bucket.names("data") + world.bucket.names("removed")
    assert store.usage().used_bytes == 0


@pytest.mark.long
def test_half_empty_and_small_objects_are_merged_when_it_pays(world):
    store = world.open()
    for number in range(1, 41):
        put(store, number, content(number, MIB))
    assert len(world.bucket.names("data")) == 40
    world.now_s += 60
    while store.reclaim_space():
        pass
    store.sync(0)
    world.now_s += 60
    while store.reclaim_space():
        pass
    assert len(world.bucket.names("data")) == 1
    assert [get(store, number) == content(number, MIB) for number in range(1, 41)] == [True] * 40
    store.delete([ChunkId(number) for number in range(1, 31)])
    world.now_s += 60
    while store.reclaim_space():
        pass
    store.sync(0)
    assert len(world.bucket.names("data")) == 1, "10 MiB are not worth an object of their own"


def test_chunk_deleted_during_its_upload_stays_deleted(world):
    store = world.open()
    put(store, 1, content(1, 70_000), durable=False)
    put(store, 2, content(2, 70_000), durable=False)

    def delete(call: str, name: str) -> None:
        if name.startswith("heads"):
            world.bucket.back()
            store.delete([ChunkId(1)])

    world.bucket.after = delete
    store.sync(0)
    assert chunks(store) == [2]


def test_a_full_target_says_so(world):
    store = world.open(size_limit_bytes=4 * MIB)
    put(store, 1, content(1, 3 * MIB))
    with pytest.raises(TargetFull):
        put(store, 2, content(2, 1 * MIB))
    usage = store.usage()
    assert usage.capacity_bytes == 4 * MIB
    assert 3 * MIB <= usage.used_bytes < 3.1 * MIB


def test_what_nobody_syncs_is_uploaded_after_a_while(world):
    store = world.open()
    put(store, 1, content(1, 70_000), durable=False)
    store.sync_round()
    assert not world.bucket.names("data")
    world.now_s += 31
    store.sync_round()
    assert len(world.bucket.names("data")) == 1


def test_a_store_that_overwrites_what_it_should_not_is_refused(world):
    world.bucket.ignores_conditions = True
    with pytest.raises(UserError, match="overwrites objects"):
        world.open()
    assert not world.bucket.objects


def test_a_prefix_with_something_else_in_it_is_refused(world):
    world.bucket.objects["holiday.jpg"] = b"..."
    with pytest.raises(UserError, match=r"not empty \(found 'holiday.jpg'\)"):
        world.open()


def test_the_bucket_of_another_cluster_is_refused(world):
    world.end(world.open())
    with pytest.raises(UserError, match="belongs to cluster"):
        world.open("two", cluster_id=b"x" * 16)


def test_an_object_that_is_gone_is_noticed_without_reading_it(world):
    store = world.open()
    put(store, 1, content(1, 70_000))
    put(store, 2, content(2, 70_000))
    del world.bucket.objects[world.bucket.names("data")[0]]
    world.now_s += 120
    while store.reclaim_space():
        pass
    assert chunks(store) == [2], "so the metadata service finds the other one missing"


@pytest.mark.long
def test_a_damaged_object_is_not_merged_again_and_again(world):
    store = world.open()
    for number in range(1, 41):
        put(store, number, content(number, MIB))
    name = world.bucket.names("data")[0]
    world.bucket.objects[name] = bytes(len(world.bucket.objects[name]))
    for _ in range(5):
        world.now_s += 61
        while store.reclaim_space():
            pass
        store.sync(0)
    assert [at for call, at in world.bucket.calls if call == "read_ranges"].count(name) == 2
    assert len(world.bucket.names("data")) == 2


def test_headers_for_a_rescue_are_on_the_machine(world, tmp_path):
    store = world.open()
    put(store, 1, content(1, 70_000))
    put(store, 2, content(2, 70_000))
    put(store, 3, content(3, 70_000))
    store.delete([ChunkId(2)])
    world.kill(store)
    world.bucket.away()
    said = [json.loads(line) for line in header_export.lines(RealDisk(), store.path, others=kept_headers.headers)]
    assert [(line["chunk"], line["ino"], line["bytes"]) for line in said[1:-1]] == [(1, 7, 70_000), (3, 7, 70_000)]
    assert said[-1] == {"end": True, "chunks": 2}
