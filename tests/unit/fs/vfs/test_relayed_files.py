"""From the third mount of a job on, chunkservers send the bytes of inline files. If they cannot, the leader does."""

import os
from contextlib import AsyncExitStack

import pytest

from harness.in_process.vfs_world import world
from shoalfs.base.errors import UnknownMethod
from shoalfs.base.ids import ROOT_INODE
from shoalfs.chunkserver.inline_relay import InlineRelay
from shoalfs.fs.vfs.scan_misses import Directory
from shoalfs.mds.leader.bulk_reads import BulkReads
from shoalfs.mds.leases.kept_replies import KeptReplies
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.vfs.test_loaded_files import read_natively

CONTENTS = [bytes([number]) * 20_000 for number in range(60)]  # two batches


@pytest.mark.parametrize(
    "case", ["plain", "short of memory", "older server", "damaged", "changed before", "changed after"]
)
async def test_all_mounts_load_current_bytes(tmp_path, monkeypatch, case):
    relayed, sent, read, inline = [], [], InlineRelay.read, BulkReads.inline

    async def change():
        handle, _ = await writer.open(b"0", os.O_WRONLY)
        await writer.vfs.files.write(handle, 0, b"new")
        await writer.close(handle)
        expected[0] = b"new" + CONTENTS[0][3:]

    async def relay(self, call, batch, payload):
        relayed.append(batch)
        if case == "older server":
            raise UnknownMethod
        if case == "changed before":
            await change()
        body, data = await read(self, call, batch, payload)
        if case == "changed after":
            await change()
        return body, bytes(len(data)) if case == "damaged" else data

    monkeypatch.setattr(InlineRelay, "read", relay)
    monkeypatch.setattr(BulkReads, "inline", lambda *arguments: sent.append(1) or inline(*arguments))
    monkeypatch.setattr(KeptReplies, "is_half_full", case == "short of memory")
    async with world(tmp_path) as cluster, AsyncExitStack() as stack:
        async with cluster.client(durable_close=True) as maker:
            inos = [await maker.write_file(b"%d" % number, data) for number, data in enumerate(CONTENTS)]
        writer, *readers = [await stack.enter_async_context(cluster.client()) for _ in range(5)]
        await leased(writer, *readers)
        expected = list(CONTENTS)
        for reader in readers:
            await reader.parts._scans._files.load_page(ROOT_INODE, Directory(0, 0), {})
            assert reader.compiled.loaded.keys() >= set(inos[1:])
            for ino, data in zip(inos, expected, strict=True):
                assert ino not in reader.compiled.loaded or await read_natively(reader, ino) == data
    assert relayed
    if case in ("plain", "short of memory"):
        assert (len(relayed), len(sent)) == (4, 2)


@pytest.mark.parametrize("size_bytes", [100, 20_000])
async def test_kept_files_come_with_their_names_and_are_recalled(tmp_path, monkeypatch, size_bytes):
    fetches, files = [], BulkReads.files
    monkeypatch.setattr(BulkReads, "files", lambda *arguments: fetches.append(1) or files(*arguments))
    async with world(tmp_path) as cluster, AsyncExitStack() as stack:
        async with cluster.client(durable_close=True) as maker:
            inos = [await maker.write_file(b"%d" % n, data[:size_bytes]) for n, data in enumerate(CONTENTS[:10])]
        readers = [await stack.enter_async_context(cluster.client()) for _ in range(3)]
        await leased(*readers)
        for reader in readers:
            await reader.parts._scans._files.load_page(ROOT_INODE, Directory(0, 0), {})
        assert len(fetches) == 2
        assert [await read_natively(reader, ino) for ino in inos] == [data[:size_bytes] for data in CONTENTS[:10]]
        await readers[0].close((await readers[0].open(b"3", os.O_WRONLY | os.O_TRUNC))[0])
        assert inos[3] not in reader.compiled.loaded
