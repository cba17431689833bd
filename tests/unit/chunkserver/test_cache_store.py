"""What a cache admits and evicts, and which cache of a group is responsible."""

import os
import random
import time
from collections import Counter
from pathlib import Path

import pytest

from shoalfs.base.checksum import block_hashes, chunk_hash
from shoalfs.base.errors import UserError
from shoalfs.chunkserver.cache.peers import ranked, seed_of
from shoalfs.chunkserver.cache.store import CacheStore
from shoalfs.chunkserver.client.cache_messages import WantRoom, Written
from shoalfs.chunkserver.client.messages import Wanted
from shoalfs.chunkserver.client.node_cache import Blocks, CachePaths, Part


def opened(path, chunks):
    now_s = time.time()
    store = CacheStore(CachePaths(str(path)), chunks * 4096, 3600, lambda: now_s)
    store.count()
    return store


def hits(store, numbers):
    count = 0
    for number in numbers:
        data = b"%4d" % number
        wanted = Part.whole(Wanted(number, 4, chunk_hash(block_hashes([data]))))
        if found := store.read(wanted, 0, 4):
            count += found.data == data
        elif store.reserve(wanted, 1):
            store.settle(wanted, Blocks(memoryview(data), block_hashes([data])))
    return count


def test_set_twice_as_large_hits_half_in_shuffled_epochs(tmp_path):
    epochs = [random.Random(epoch).sample(range(200), 200) for epoch in range(3)]
    assert [hits(opened(tmp_path, 100), order) for order in epochs] == [0, 100, 100]


def test_only_idle_chunks_make_room(tmp_path):
    hits(opened(tmp_path, 20), range(20))
    for file in tmp_path.glob("*/chunks/*/*"):
        os.utime(file, (0, time.time() - 4000))
    store = opened(tmp_path, 20)
    assert hits(store, [*range(5), *range(100, 130)]) == 5
    assert [hits(store, numbers) for numbers in (range(5), range(5, 20), range(100, 130))] == [5, 0, 15]


def test_start_removes_unfinished_files_and_excess(tmp_path):
    hits(opened(tmp_path, 50), range(50))
    (next(tmp_path.glob("*/chunks/*")) / "half.new").write_bytes(b"x")
    assert opened(tmp_path, 10).used_bytes == 10 * 4096
    assert [file.suffix for file in tmp_path.glob("*/chunks/*/*")] == [""] * 10


def test_disk_that_takes_nothing_is_reported_once(tmp_path, caplog):
    store = opened(tmp_path, 10)
    Path(store.paths.top).touch()
    assert hits(store, [1, 1, 2, 3]) == store.used_bytes == 0
    assert caplog.text.count("no chunks are added") == 1


def ask(store, writer, wanted, *, held=0, folders=None, failure=""):
    """In pages."""
    written = Written({folder: 4096 * pages for folder, pages in (folders or {}).items()}, 0, failure)
    room = store.grant(WantRoom(writer, written, 4096 * held, 4096 * wanted))
    return room.granted_bytes // 4096, room.is_ample


def test_clients_and_the_server_share_the_room(tmp_path):
    store = opened(tmp_path, 100)
    assert [ask(store, 1, 60), ask(store, 2, 60), ask(store, 3, 1)] == [(60, True), (40, False), (0, False)]
    assert hits(store, [1, 1]) == 0
    assert ask(store, 1, 0, held=10, folders={7: 20}) == (0, False)
    assert (store.used_bytes, hits(store, [1, 1]), ask(store, 3, 60)) == (20 * 4096, 1, (29, False))


def test_room_of_a_silent_client_counts_as_used_until_the_folders_are_counted(tmp_path):
    now_s = time.time()
    store = CacheStore(CachePaths(str(tmp_path)), 1024 * 4096, 3600, lambda: now_s)
    store.count()
    assert ask(store, 1, 768) == (768, True)
    (tmp_path / "shoal-cache/chunks/07").mkdir(parents=True)
    (tmp_path / "shoal-cache/chunks/07/unreported").write_bytes(bytes(24 * 4096))
    now_s += 61
    assert (ask(store, 2, 1), store.used_bytes) == ((1, True), 768 * 4096)
    assert (ask(store, 2, 2000), store.used_bytes) == ((1000, False), 24 * 4096)


def test_failed_write_of_a_client_pauses_all(tmp_path, caplog):
    store = opened(tmp_path, 100)
    assert [ask(store, 1, 5, failure="No space left on device"), ask(store, 2, 5)] == [(0, False)] * 2
    assert caplog.text.count("No space left on device: no chunks are added") == 1


def test_full_cache_is_listed_again_only_when_that_can_give_room(tmp_path, monkeypatch):
    now_s, listed, scandir = time.time(), [], os.scandir
    hits(opened(tmp_path, 20), range(20))
    store = CacheStore(CachePaths(str(tmp_path)), 20 * 4096, 3600, lambda: now_s)
    store.count()
    first = next(tmp_path.glob("*/chunks/*/*"))
    first.unlink()
    os.utime(first.parent, (0, 0))  # two changes may get the same time
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    assert (ask(store, 1, 20), listed) == ((1, False), [str(first.parent)])
    now_s += 4000
    assert ask(store, 1, 20) == (20, True)


def test_directory_that_others_can_enter_is_refused(tmp_path):
    (paths := CachePaths(str(tmp_path))).prepare()
    os.chmod(paths.top, 0o755)
    with pytest.raises(UserError, match="this user alone"):
        paths.prepare()


def test_chunks_spread_evenly_and_a_loss_moves_only_its_own():
    seeds = {name: seed_of(name) for name in "abcdefgh"}
    assert min(Counter(ranked(chunk, seeds)[0] for chunk in range(4000)).values()) > 420
    fewer = {name: seed for name, seed in seeds.items() if name != "a"}
    assert all(ranked(chunk, fewer) == [one for one in ranked(chunk, seeds) if one != "a"] for chunk in range(100))
