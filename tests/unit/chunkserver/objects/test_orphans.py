"""Objects that no index knows are found and removed, and no lie of the store makes that cost a chunk."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.in_process.object_targets import chunks, content, get, put
from shoalfs.chunkserver.objects.bucket import StoreAway
from shoalfs.chunkserver.objects.cleaning import LOOK_S

DATA = content(1, 1000) * 300


def clean(world, store, after_s: float = LOOK_S) -> None:
    world.now_s += after_s
    while store.reclaim_space():
        pass


def stored_and_ended(world) -> tuple[str, str]:
    """Returns the names of the data and of the heads."""
    store = world.open()
    put(store, 1, DATA)
    world.end(store)
    return world.bucket.names("data")[0], world.bucket.names("heads")[0]


@pytest.mark.parametrize("by_hand", [False, True])
def test_an_unfinished_upload_is_shown_and_removed_unread(world, by_hand):
    def lose(call: str, name: str) -> None:
        world.bucket.back()
        raise StoreAway("no answer")

    store = world.open()
    world.bucket.after = lose
    with pytest.raises(StoreAway):
        put(store, 1, DATA)
    store.sync(0)
    left, used = world.bucket.names("data")
    assert [orphan.name for orphan in store.survey(clears=False).orphans] == [left]
    if by_hand:
        assert store.survey(clears=True).removed == 1
    else:
        clean(world, store)
    assert world.bucket.names("data") == [used]
    assert ("read_ranges", left) not in world.bucket.calls
    assert get(store, 1) == DATA


def test_an_upload_under_way_is_no_orphan(world):
    store, listed, surveys = world.open(), threading.Event(), []

    def before(call: str, name: str) -> None:
        if (call, name) == ("folders", "heads"):
            listed.set()
        elif call == "create" and name.startswith("heads") and not surveys:
            surveys.append(thread.submit(store.survey, clears=True))
            assert listed.wait(60)

    with ThreadPoolExecutor(1) as thread:
        world.bucket.before = before
        put(store, 1, DATA)
    assert surveys[0].result().removed == 0
    assert get(store, 1) == DATA


@pytest.mark.parametrize("compresses", [False, True])
@pytest.mark.parametrize("lie", ["heads damaged", "heads missing", "not listed"])
def test_an_object_that_a_new_owner_missed_is_rescued(world, monkeypatch, lie, compresses):
    world.compresses = compresses
    data, heads = stored_and_ended(world)
    if lie == "heads damaged":
        world.bucket.objects[heads] = b"rubbish"
    elif lie == "heads missing":
        del world.bucket.objects[heads]
    else:
        monkeypatch.setattr(world.bucket, "folders", lambda folder: [])
    store = world.open("two")
    monkeypatch.undo()
    assert chunks(store) == []
    clean(world, store, 120 if lie == "not listed" else 0)
    assert data not in world.bucket.objects
    world.end(store)
    assert get(world.open("three"), 1) == DATA


def test_an_object_that_was_missing_for_a_while_is_rescued(world):
    data, _ = stored_and_ended(world)
    store = world.open()
    hidden = world.bucket.objects.pop(data)
    clean(world, store)
    assert chunks(store) == []
    world.bucket.objects[data] = hidden
    clean(world, store)
    assert get(store, 1) == DATA


def test_a_damaged_orphan_stays_and_is_shown(world):
    data, heads = stored_and_ended(world)
    del world.bucket.objects[heads]
    world.bucket.objects[data] = world.bucket.objects[data][:100_000]
    (orphan,) = world.open("two").survey(clears=True).orphans
    assert (orphan.name, orphan.damage) == (data, "the data of the record at 0 is damaged")


def test_heads_without_data_give_no_chunk_and_are_removed(world):
    data, _ = stored_and_ended(world)
    del world.bucket.objects[data]
    store = world.open("two")
    assert chunks(store) == []
    clean(world, store)
    assert not world.bucket.names("heads")


def test_an_unmounted_directory_gives_no_receipt_and_loses_nothing(world):
    stored_and_ended(world)
    store = world.open()
    mounted, world.bucket.objects = world.bucket.objects, {}
    with pytest.raises(StoreAway, match="mount its directory"):
        clean(world, store)
    assert "mount its directory" in store.failed
    world.bucket.objects = mounted
    store.beat()
    world.bucket.objects = {}
    with pytest.raises(StoreAway, match="mount its directory"):
        put(store, 2, DATA)
    world.kill(store)
    with pytest.raises(StoreAway, match="mount its directory"):
        world.open()
    world.bucket.objects = mounted
    store = world.open()
    assert get(store, 1) == get(store, 2) == DATA


def test_a_rescue_that_fails_is_tried_again_soon(world):
    def fail(call: str, name: str) -> None:
        if call == "read_ranges":
            raise StoreAway("no answer")

    del world.bucket.objects[stored_and_ended(world)[1]]
    store, world.bucket.before = world.open("two"), fail
    with pytest.raises(StoreAway):
        clean(world, store, 0)
    world.bucket.back()
    store.beat()
    clean(world, store, 600)
    assert get(store, 1) == DATA
