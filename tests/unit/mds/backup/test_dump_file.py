"""A dump by another process is of one state of the store, or it fails."""

import io
import os
import time
from contextlib import closing

import pytest
import trio

from harness.in_process.metadata import Metadata
from shoalfs.base.errors import StorageFailed
from shoalfs.mds.backup import dump_file, dump_format
from shoalfs.mds.store import keys, undo_log
from shoalfs.mds.store.lmdb_store import LmdbStore


@pytest.fixture
def md(tmp_path):
    with closing(LmdbStore.open(str(tmp_path / "store"))) as store:
        yield Metadata(store)
        assert (store.undo_logs, [path.name for path in tmp_path.iterdir()]) == ([], ["store"])


async def dumped(md, scratch, *, is_wanted=True):
    """The store changes after the dump has begun."""

    def work(source):
        trio.from_thread.run_sync(md.mkdir, b"later")
        return source.write(file := io.BytesIO(), lambda: is_wanted), file.getvalue()

    return await dump_file.in_thread(md.store, scratch, work)


async def test_dump_has_the_state_in_which_it_began(md, tmp_path):
    with md.store.read() as txn:
        expected = md.machine.applied_index, b"".join(dump_format.lines(txn))
    assert await dumped(md, tmp_path) == expected


async def test_unwanted_dump_ends(md, tmp_path):
    assert await dumped(md, tmp_path, is_wanted=False) == (None, b"")


async def test_damaged_row_fails_the_dump(md, tmp_path):
    with md.store.write() as txn:
        txn.put(keys.inode(99), b"no inode")
    with pytest.raises(StorageFailed, match="does not decode"):
        await dumped(md, tmp_path)


async def test_dump_fails_before_it_fills_the_disk(md, tmp_path, monkeypatch):
    monkeypatch.setattr(undo_log, "FILE_BYTES", 0)
    monkeypatch.setattr(md.store, "lacks_disk", lambda: True)
    with pytest.raises(StorageFailed, match="nearly full"):
        await dumped(md, tmp_path)


async def test_dump_that_hangs_in_its_output_frees_the_disk(md, tmp_path, monkeypatch):
    monkeypatch.setattr(undo_log, "FILE_BYTES", 0)
    monkeypatch.setattr(md.store, "lacks_disk", lambda: True)

    def work(source):
        trio.from_thread.run_sync(md.mkdir, b"later")
        for _ in range(600):
            if not (left := os.listdir(source.undo_log.directory)):
                break
            time.sleep(0.05)
        return left

    assert await dump_file.in_thread(md.store, tmp_path, work) == []
