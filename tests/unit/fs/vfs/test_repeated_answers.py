"""What the native extension repeats for a kernel that caches no names: always what this mount would answer itself."""

import errno
import os
from contextlib import suppress
from random import Random

import pytest
import trio

from harness.in_process.file_batches import intercept_files
from harness.in_process.vfs_world import Client, world
from harness.native.compiled_part import Programs
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.vfs.scan_misses import Directory
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages import SetAttr
from sim.seeds import seeds
from unit.fs.meta.test_metadata_cache import leased

NAMES = [b"a", b"b", b"c", b"d"]


@pytest.fixture
async def cluster(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, is_ordered=False) as running:
        yield running


async def ask(client: Client, parent: InodeId, name: bytes) -> bytes:
    """A LOOKUP that the mount answers itself, as fs/fuse/handlers.py does: struct fuse_attr, empty if there is none."""
    client.compiled.give_name(parent, name)
    inode = await client.vfs.lookup_or_none(ROOT, parent, name)
    seen = None if inode is None else client.vfs.attributes.view(inode)
    client.vfs.repeats.name(parent, name, seen)
    return b"" if seen is None else wire.attributes(seen)


async def stat(client: Client, ino: InodeId) -> bytes:
    """The same of a GETATTR."""
    client.compiled.give(ino)
    seen = client.vfs.attributes.view(await client.vfs.attributes.stat(ino))
    client.vfs.repeats.attributes(seen)
    return wire.attributes(seen)


async def repeated(client: Client, parent: InodeId, name: bytes) -> bytes:
    """Ask until the native extension answers: a moment after a close the write lease of a file ends."""
    with trio.fail_after(5):
        while (found := client.compiled.lookup(parent, name)) is None:
            await ask(client, parent, name)
            await trio.sleep(0.01)
    return found


async def test_answer_that_a_newer_one_has_overtaken_is_not_cached(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await one.write_file(b"f", b"bytes")
        old = await two.vfs.lookup(ROOT, ROOT_INODE, b"f")
        await one.vfs.attributes.setattr(SetAttr(ROOT, old.ino, mode=0o701))
        new = await repeated(two, ROOT_INODE, b"f")
        two.vfs.repeats.name(ROOT_INODE, b"f", old)
        two.vfs.repeats.attributes(old)
        assert two.compiled.lookup(ROOT_INODE, b"f") == new != wire.attributes(old)
        assert not two.vfs.attributes.attributes_left_s(old.ino, old.version)


async def test_answer_is_repeated(cluster):
    async with cluster.client() as one:
        await one.write_file(b"f", b"bytes")
        found = await repeated(one, ROOT_INODE, b"f")
        assert found == await ask(one, ROOT_INODE, b"f")
        assert one.compiled.lookup(ROOT_INODE, b"f") == found, "more than once"
        assert await repeated(one, ROOT_INODE, b"absent") == b""


async def test_what_a_scan_has_listed_is_answered_natively_until_it_changes(cluster):
    async with cluster.client() as one, cluster.client() as two:
        await leased(one, two)
        kept, changed, _, written = inos = [await two.write_file(name, b"bytes") for name in NAMES]
        for ino in inos:
            await one.vfs.attributes.getattr(ino)  # recalls the write lease, if it is not released yet
        await one.vfs.files.open(ROOT, written, os.O_WRONLY)
        await one.parts._scans._list(ROOT, ROOT_INODE, Directory(0, 0))
        assert set(one.compiled.names) == {(ROOT_INODE, name) for name in NAMES[:3]}
        await two.vfs.attributes.setattr(SetAttr(ROOT, changed, mode=0o600))
        await two.vfs.unlink(ROOT, ROOT_INODE, b"c")
        found = [one.compiled.lookup(ROOT_INODE, name) for name in NAMES]
        assert found == [wire.attributes(await two.vfs.attributes.getattr(kept)), None, None, None]


async def test_file_open_for_writing_is_not_repeated(cluster):
    async with cluster.client() as one:
        await one.write_file(b"f", b"bytes")
        await repeated(one, ROOT_INODE, b"f")
        number, _ = await one.open(b"f", os.O_WRONLY)
        for data in (b"", b"longer than before"):
            await one.vfs.files.write(number, 0, data)
            await ask(one, ROOT_INODE, b"f")
            assert one.compiled.lookup(ROOT_INODE, b"f") is None
        await one.close(number)
        found = await repeated(one, ROOT_INODE, b"f")
        assert found[8:16] == len(b"longer than before").to_bytes(8, "little")


async def test_new_access_time_is_repeated(cluster):
    async with cluster.client(notes_reads=True) as one:
        ino = await one.write_file(b"f", b"bytes")
        await one.vfs.attributes.setattr(SetAttr(ROOT, ino, atime_ns=1))
        await repeated(one, ROOT_INODE, b"f")
        inode = one.cache.inode(ino)
        assert one.vfs.attributes.access_times.read(inode)
        assert one.compiled.lookup(ROOT_INODE, b"f") is None
        assert await repeated(one, ROOT_INODE, b"f") == await ask(one, ROOT_INODE, b"f")


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
async def test_repeats_equal_answers_of_the_mount(cluster, seed, monkeypatch):
    """Two mounts change the names and files of two directories."""
    monkeypatch.setattr("shoalfs.mds.leases.conflicts.CONFLICTS_MIN", 1 << 30)  # nothing shared is repeated
    chance, compared = Random(seed), 0
    async with cluster.client(notes_reads=True) as one, cluster.client(notes_reads=True) as two:
        clients = [one, two]
        inner = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"inner", 0o755)).ino
        places = [(parent, name) for parent in (ROOT_INODE, inner) for name in NAMES] + [(ROOT_INODE, b"inner")]

        async def change(client: Client) -> None:
            (parent, name), (other, new) = chance.choice(places), chance.choice(places)
            what = chance.randrange(10)
            client.compiled.give()  # as before each request that may concern what it has made
            if what == 0:
                await client.vfs.unlink(ROOT, parent, name)
            elif what == 1:
                await client.vfs.rename(ROOT, parent, name, other, new, 0)
            elif what == 2:
                await client.vfs.link(ROOT, (await client.vfs.lookup(ROOT, parent, name)).ino, other, new)
            elif what == 3:
                ino = (await client.vfs.lookup(ROOT, parent, name)).ino
                await client.vfs.attributes.setattr(SetAttr(ROOT, ino, mode=chance.choice((0o700, 0o755, 0o711))))
            elif what == 4:
                ino = (await client.vfs.lookup(ROOT, parent, name)).ino
                await client.vfs.attributes.setattr(SetAttr(ROOT, ino, atime_ns=chance.randrange(1000)))
            elif what == 5:
                await client.vfs.mkdir(ROOT, parent, name, 0o755)
            elif what == 6:
                await client.vfs.rmdir(ROOT, parent, name)
            elif what == 7:
                await client.read_file(name, parent)
            else:
                await client.write_file(name, bytes(chance.randrange(3000)), parent)

        with trio.fail_after(60):
            for _ in range(250):
                client = chance.choice(clients)
                with suppress(PosixError):  # there is no such file, or it is a directory
                    await change(client)
                for client in clients:
                    for parent, name in places:
                        found = client.compiled.lookup(parent, name)
                        said = await ask(client, parent, name)
                        if found is not None:
                            compared += 1
                            assert found == said, (name, found, said)
                    for ino in list(client.compiled.attributes):
                        found = client.compiled.stat(ino)
                        assert found is None or found == await stat(client, InodeId(ino))
    assert compared > 300


@pytest.mark.long
async def test_directory_with_native_creates_is_repeated(cluster):
    async with cluster.client() as one:
        inner = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"inner", 0o755)).ino
        programs, compared = Programs(one.vfs, one.compiled), 0
        await repeated(one, ROOT_INODE, b"inner")
        await one.own(inner)
        for number in range(200):
            _, handle = await programs.create(inner, b"new%d" % number, os.O_WRONLY)
            await programs.close(handle)
            found = one.compiled.lookup(ROOT_INODE, b"inner")
            said = await ask(one, ROOT_INODE, b"inner")
            assert found is None or found == said
            compared += found is not None
            await trio.sleep(0.002)
        assert one.compiled.made_count > 100
        assert compared


async def test_rejected_create_is_not_repeated_with_its_directory(cluster, monkeypatch):
    async with cluster.client(durable_close=True) as one:
        inner = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"inner", 0o755)).ino
        await one.own(inner)
        ino, _ = await one.make(b"new", inner)
        assert ino in one.new_files
        await repeated(one, ROOT_INODE, b"inner")

        async def rejected(send, requests):
            return [PosixError(errno.EPERM)]

        intercept_files(one, monkeypatch, rejected)
        await one.commits.commit_these([ino])
        found = one.compiled.lookup(ROOT_INODE, b"inner")
        assert found in (None, await ask(one, ROOT_INODE, b"inner"))
