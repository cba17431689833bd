"""No append of another mount lands between the parts of a record. The tests play the kernel, over real services."""

import os
from mmap import PAGESIZE

import pytest
import trio

from harness.in_process.vfs_world import world
from unit.fs.meta.test_metadata_cache import leased

FIRST, REST, OTHER = b"first part,", b" and the rest\n", b"other\n"


@pytest.mark.parametrize("rest", [REST, b""], ids=["two parts", "one that ends with its page"])
@pytest.mark.parametrize("turns", [0, 4], ids=["under a lease", "contended"])
async def test_append_of_another_mount_waits_until_the_call_has_ended(tmp_path, monkeypatch, turns, rest):
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await one.write_file(b"log", b"")
        (splits, _), (other, _) = [await client.open(b"log", os.O_RDWR | os.O_APPEND) for client in (one, two)]
        for _ in range(turns):
            await one.vfs.files.write(splits, 0, OTHER)
            await two.vfs.files.write(other, 0, OTHER)
        call_ended, landed, write = trio.Event(), trio.Event(), one.vfs.files.writes.write
        monkeypatch.setattr(one.kernel, "wait_for_call", lambda ino: call_ended.wait())
        monkeypatch.setattr("shoalfs.fs.vfs.split_appends._HOLD_S", 60)

        async def append_elsewhere():
            await two.vfs.files.write(other, 0, OTHER)
            landed.set()

        await write(splits, PAGESIZE - len(FIRST), FIRST, os.O_APPEND)
        assert one.parts.core.metadata.has_write_lease(one.handles.file(splits).file.ino) == (not turns)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(append_elsewhere)
            await trio.sleep(0.1)
            assert not landed.is_set()
            if rest:
                await write(splits, PAGESIZE, rest, os.O_APPEND)
            else:
                call_ended.set()
        assert await two.read_file(b"log") == OTHER * 2 * turns + FIRST + rest + OTHER


async def test_pages_of_a_misplaced_append_are_dropped_before_it_lands_and_before_its_reply(tmp_path, monkeypatch):
    """Or a reader on this mount finds the record where the other mount's is."""
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        await one.write_file(b"log", b"")
        (late, _), (other, _) = [await client.open(b"log", os.O_RDWR | os.O_APPEND) for client in (one, two)]
        await two.vfs.files.write(other, 0, OTHER)
        file, drops = one.handles.file(late).file, []

        async def drop_range(ino, offset_bytes, length_bytes):
            drops.append((offset_bytes, length_bytes, file.size_bytes == len(OTHER + REST)))
            return True

        monkeypatch.setattr(one.kernel, "drop_range", drop_range)
        await one.vfs.files.writes.write(late, 0, REST, os.O_APPEND)
        assert drops == [(0, len(REST), False), (0, len(REST), True)]
        assert await two.read_file(b"log") == OTHER + REST
