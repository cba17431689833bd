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
