"""One bucket, several servers: one of them serves it, and no receipt of another one counts."""

import pytest

from harness.in_process.object_targets import chunks, content, get, put
from shoalfs.base.errors import ChunkMissing, TargetDown
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.objects.bucket import StoredElsewhere
from shoalfs.chunkserver.objects.ownership import SILENT_S


def test_another_server_takes_over_once_the_owner_is_silent(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000))
    for _ in range(9):
        with pytest.raises(StoredElsewhere, match="served by one"):
            world.open("two")
        world.now_s += 9
        first._ownership.beat()
    world.kill(first)
    with pytest.raises(StoredElsewhere):
        world.open("two")
    world.now_s += SILENT_S
    second = world.open("two")
    assert second.uuid == first.uuid
    assert get(second, 1) == content(1, 70_000)


def test_an_owner_that_ends_in_order_is_followed_at_once(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000), durable=False)
    world.end(first)
    second = world.open("two")
    assert get(second, 1) == content(1, 70_000), "what was staged was uploaded at the end"


def test_a_server_that_was_killed_takes_its_target_back_at_once(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000))
    put(first, 2, content(2, 70_000), durable=False)
    first.delete([ChunkId(1)])
    world.kill(first)
    again = world.open("one")
    assert chunks(again) == [2], "what was staged is there, and what was deleted is not"


def test_returning_former_owner_gives_no_receipt_nor_deletes(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000))
    with pytest.raises(StoredElsewhere):
        world.open("two")
    world.now_s += SILENT_S  # the first one is stopped all that time
    second = world.open("two")
    put(second, 2, content(2, 70_000))
    put(first, 3, content(3, 70_000), durable=False)
    with pytest.raises(TargetDown, match="two has taken over"):
        first.sync(0)
    assert "two has taken over" in first.withdrawn
    with pytest.raises(TargetDown):
        first.delete([ChunkId(1)])
    assert not first.is_ours
    assert chunks(second) == [1, 2]
    assert get(second, 1) == content(1, 70_000)


def test_upload_that_ends_before_a_takeover_is_found_by_it(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000), durable=False)
    with pytest.raises(StoredElsewhere):
        world.open("two")
    world.now_s += SILENT_S
    second = []

    def take_over(call: str, name: str) -> None:
        if name.startswith("heads"):
            world.bucket.back()
            second.append(world.open("two"))

    world.bucket.after = take_over
    with pytest.raises(TargetDown, match="two has taken over"):
        first.sync(0)
    assert get(second[0], 1) == content(1, 70_000)


def test_a_lost_directory_loses_nothing_but_deletions(world):
    first = world.open("one")
    for number in range(1, 6):
        put(first, number, content(number, 70_000))
    put(first, 5, content(55, 70_000), replaces_other=True)
    first.delete([ChunkId(1)])
    world.end(first)
    world.lose_directory("one")
    world.bucket.calls.clear()
    again = world.open("one")
    assert not [name for call, name in world.bucket.calls if call == "read_ranges"], "no data is read"
    assert again.uuid == first.uuid
    assert chunks(again) == [1, 2, 3, 4, 5], "the metadata service orders the deletion of the first one again"
    assert get(again, 5) == content(55, 70_000)


def test_what_another_owner_removed_is_not_in_an_old_index(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000))
    put(first, 2, content(2, 70_000))
    world.end(first)
    second = world.open("two")
    second.delete([ChunkId(1)])
    world.now_s += 60
    while second.reclaim_space():
        pass
    world.end(second)
    first = world.open("one")
    assert chunks(first) == [2]
    with pytest.raises(ChunkMissing):
        get(first, 1)


def test_no_number_is_used_twice_whatever_was_deleted(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000))
    used = set(world.bucket.names("data"))
    first.delete([ChunkId(1)])
    world.now_s += 60
    while first.reclaim_space():
        pass
    world.end(first)
    assert not world.bucket.names("data")
    second = world.open("two")
    put(second, 2, content(2, 70_000))
    assert not used & set(world.bucket.names("data"))


def test_heads_that_somebody_has_removed_are_made_again(world):
    store = world.open("one")
    put(store, 1, content(1, 70_000))
    (name,) = world.bucket.names("heads")
    kept = world.bucket.objects.pop(name)
    world.now_s += 120
    while store.reclaim_space():
        pass
    assert world.bucket.objects[name] == kept


def test_only_one_of_two_concurrent_takeovers_gets_the_target(world):
    first = world.open("one")
    for node in ("two", "three"):
        with pytest.raises(StoredElsewhere):
            world.open(node)
    world.kill(first)
    world.now_s += SILENT_S
    taken = []

    def overtake(call: str, name: str) -> None:
        if call == "create" and name.startswith("owner"):
            world.bucket.back()
            taken.append(world.open("three"))

    world.bucket.before = overtake
    with pytest.raises(StoredElsewhere, match="another server"):
        world.open("two")
    put(taken[0], 1, content(1, 70_000))


def test_a_server_that_is_stopped_while_it_removes_an_object_removes_nothing_that_is_used(world):
    first = world.open("one")
    put(first, 1, content(1, 70_000))
    first.delete([ChunkId(1)])
    world.now_s += 60
    second = []

    def take_over(call: str, name: str) -> None:
        if call == "delete" and name.startswith("heads"):
            world.bucket.back()
            with pytest.raises(StoredElsewhere):
                world.open("two")
            world.now_s += SILENT_S
            second.append(world.open("two"))
            put(second[0], 1, content(1, 70_000))  # the chunk is needed again

    world.bucket.before = take_over
    while first.reclaim_space():
        pass
    assert get(second[0], 1) == content(1, 70_000)


def test_an_owner_that_cannot_ask_is_sure_only_while_nobody_can_have_taken_over(world):
    store = world.open()
    assert store.is_ours
    world.bucket.away()
    world.now_s += 20
    assert store.is_ours
    world.now_s += 10
    assert not store.is_ours, "so it is not registered, and no heartbeat waits for that"
    world.bucket.back()
    store._ownership.beat()
    assert store.is_ours
