"""The native readers against the one in Python: with random trees, beside a writer, with damage and with bad input."""

import dataclasses
import mmap
import os
import random
import resource
from collections import Counter
from contextlib import asynccontextmanager, closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio

from harness.in_process.metadata import ROOT, Metadata, bounded
from harness.native.sanitizers import each_sanitizer, run_sanitized
from shoalfs.base.errors import BadMessage, Declined, PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import INLINE_BYTES_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.messages import readers as r
from shoalfs.mds.readers import native
from shoalfs.mds.readers.service import ReaderService
from shoalfs.mds.store import keys, map_advice, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.native.compile import STORE_READS
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.session import Hello

METHODS = {method.request: method for method in native.METHODS}


@pytest.fixture
def md(tmp_path, monkeypatch):
    monkeypatch.setattr(native, "WAIT_MS", 20_000)
    with closing(LmdbStore.open(str(tmp_path / "store"), bytes_max=1 << 28)) as store:
        made = Metadata(store)
        made.add_targets()
        store.commits_later = True
        yield made


@asynccontextmanager
async def serving(md, contact_s=lambda: 600):
    """``python`` and ``native`` send a request, and return the reply with its payload, or the class of the error."""
    service, carriers = Service(), Carriers.standard(None)
    ReaderService(md.store.read, contact_s).install(service)
    readers = native.NativeReaders(md.store, service, lambda: md.machine.applied_index, contact_s)

    def asking(network):
        async def ask(request, method=None):
            try:
                reply = await network.call(address, method or METHODS[type(request)], request, timeout_ms=30_000)
            except ShoalError as error:
                return type(error)
            is_packed = isinstance(reply.body, m.Listing) and reply.payload
            return reply.body, msgspec.msgpack.decode(reply.payload) if is_packed else bytes(reply.payload)

        return ask

    async with trio.open_nursery() as nursery, open_network(carriers, Hello()) as network:
        await nursery.start(readers.run)
        place = Path(md.store.data_path).parent.with_name("s")
        address = await nursery.start(serve, carriers, f"unix:{place}", service, Hello(role=m.MDS))
        yield SimpleNamespace(python=asking(network), native=asking(network.for_reads), readers=readers)
        assert len(readers._adopted) == 1
        nursery.cancel_scope.cancel()


def put(md, key, value):
    with md.store.write() as txn:
        txn.put(key, value)


def fill(md, chance, ino):
    kind = chance.randrange(4)
    if kind == 0:  # around the ends of the pieces of a long value
        put(md, keys.inline(ino), chance.randbytes(chance.choice((1, 2500, 4071, 4072, 4073, 8152, INLINE_BYTES_MAX))))
    for number in range(chance.choice((1, 1, 2, 4, 5)) if kind > 1 else 0):
        md.write(ino, 1000 * number + chance.choice((0, 7)), 500)
    if kind == 3 and chance.random() < 0.5:
        with bounded(1):
            md.do(m.SetAttr(ROOT, ino, size_bytes=chance.choice((0, 1200))))
    elif kind == 3:
        md.write(ino, 9000, 1)
        put(md, keys.extent(ino, 9000), records.EXTENT.encode(m.Extent(9000, 1, 0, 0, 1, bytes(16), data=b"x")))


def grow(md, chance, count):
    """Returns names, of which some are removed again."""
    directories, names = [ROOT_INODE], []
    for number in range(count):
        parent, name = chance.choice(directories), (b"%d" % number).ljust(chance.choice((1, 20, 255)), b"\xff")
        names.append((parent, name))
        if number % 40 == 0:
            directories.append(md.mkdir(name, parent=parent).ino)
        elif number % 11 == 0:
            md.do(m.Symlink(ROOT, parent, name, b"target"))
        else:
            fill(md, chance, md.create(name, parent=parent).ino)
            if number % 7 == 0:
                md.do(m.Unlink(ROOT, parent, name))
    md.create(b"last")
    return names


def some_request(md, chance, names):
    index, (parent, name), flag = md.machine.applied_index, chance.choice(names), chance.random() < 0.6
    inos = [*range(len(names) + 5), keys.U64_MAX]
    if chance.random() < 0.1:
        parent = chance.choice(inos)
    if chance.random() < 0.2:
        name = chance.choice((b"", b".", b"a/b", b"a\0", name + b"x", name[:-1]))
    cookie, end = (chance.choice((0, 0, chance.randrange(60), keys.U64_MAX)) for _ in range(2))
    return chance.choice(
        (
            r.ReaderLookup(index, parent, name, flag),
            r.ReaderLookupMany(index, (*chance.choices(names, k=chance.choice((0, 30, 256))), (parent, name)), flag),
            r.ReaderList(index, parent, cookie, chance.choice((0, 1, 5, 1 << 40)), end, flag),
            r.ReaderFetch(index, tuple(chance.choices(inos, k=chance.choice((0, 1, 30, 257))))),
        )
    )


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.long
async def test_answers_are_those_of_python_and_errors_are_declined(md, seed):
    names = grow(md, chance := random.Random(seed), 250)
    async with serving(md) as node:
        for _ in range(400):
            expected = await node.python(request := some_request(md, chance, names))
            assert await node.native(request) == (Declined if expected is PosixError else expected), request


async def test_neighbouring_files_come_as_from_python_in_either_order(md):
    """A search begins in the leaf of the one before, which lacks removed files and those of the next leaf."""
    inos = range(len(grow(md, random.Random(3), 150)) + 5)
    async with serving(md) as node:
        for order in (inos, inos[::-1], inos[::7], sorted([*inos[:60]] * 2)):
            request = r.ReaderFetch(md.machine.applied_index, tuple(order))
            assert (found := await node.native(request)) == await node.python(request)
            assert len(found[0].items) == len(order)


@pytest.mark.long
async def test_long_replies_end_where_those_of_python_do(md):
    ino = md.create(b"file").ino
    with md.store.write() as txn:
        txn.put(keys.inline(ino), bytes(INLINE_BYTES_MAX))
        for cookie in range(10, 20_000):
            name = (b"%d" % cookie).ljust(255 if cookie < 3_000 else 1)
            records.LISTING.store(txn, keys.listing(ROOT_INODE, cookie), records.ListingRow(name, ino, 0o100000))
    assert md.store._env.stat()["depth"] > 2
    pages = [r.ReaderList(0, ROOT_INODE, cookie, 1 << 20, 0, only) for cookie in (0, 3_000) for only in (False, True)]
    async with serving(md) as node:
        for request in (
            *pages,
            r.ReaderFetch(0, (ino,) * 20),
            r.ReaderLookupMany(0, ((ROOT_INODE, b"file"),) * 20, True),
        ):
            assert (found := await node.native(request)) == await node.python(request)
            assert not found[0].eof if request in pages else len(found[0].items) == 16


async def test_pipelined_reads_beside_a_writer_see_whole_states_that_have_their_index(md):
    ino = md.create(b"file").ino

    async def write_and_read(node):
        for _ in range(12):
            size_bytes = md.write_inline(ino, 0, b"x", append=True).inode.size_bytes
            found, data = await node.native(r.ReaderLookup(md.machine.applied_index, ROOT_INODE, b"file", True))
            assert len(data) == found.inode.size_bytes >= size_bytes
            assert len(node.readers._pinned) <= 3

    async with serving(md) as node, trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(write_and_read, node)


async def test_a_published_state_outlasts_checkpoints_and_the_reuse_of_pages(md, monkeypatch):
    monkeypatch.setattr(native, "_REFRESH_S", 600)
    ino, request = md.create(b"file").ino, r.ReaderLookup(0, ROOT_INODE, b"file", True)
    async with serving(md) as node:
        before = await node.native(request)
        await trio.sleep(0.05)
        for _ in range(8):
            md.write_inline(ino, 0, b"x", append=True)
            md.store.checkpoint().write()
        assert await node.native(request) == before


async def test_a_request_waits_for_its_entry(md):
    async def create():
        await trio.sleep(0.02)
        md.create(b"late")

    async with serving(md) as node, trio.open_nursery() as nursery:
        nursery.start_soon(create)
        assert (await node.native(r.ReaderLookup(md.machine.applied_index + 1, ROOT_INODE, b"late", False)))[0].inode


async def test_a_node_declines_while_it_is_behind_or_cut_off(md, monkeypatch):
    monkeypatch.setattr(native, "WAIT_MS", 5)
    request, contact_s = r.ReaderLookup(md.machine.applied_index + 1, ROOT_INODE, b"late", False), [600]
    async with serving(md, lambda: contact_s[0]) as node:
        assert [await node.native(request) for _ in range(3)] == [Declined] * 3
        md.create(b"late")
        for contact_s[0] in (600, 0, 600):
            node.readers.refresh()
            assert (found := await node.native(request)) == await node.python(request)
            assert (found is Declined) == (not contact_s[0])


@pytest.mark.parametrize("table", "DEILX")
async def test_a_damaged_row_is_declined(md, table):
    md.write_inline(md.create(b"small").ino, 0, b"bytes")
    md.write(md.create(b"large").ino, 0, 500)
    md.store.commit()
    with md.store._env.begin(write=True) as raw:
        for key, value in [row for row in raw.cursor() if row[0].startswith(table.encode())]:
            raw.put(key, value[:-1] + bytes([value[-1] ^ 1]))
    lookup = r.ReaderLookup(0, ROOT_INODE, b"small" if table == "L" else b"large", True)
    async with serving(md) as node:
        assert await node.native(r.ReaderList(0, ROOT_INODE, 0, 9, 0, True) if table == "E" else lookup) is Declined


@pytest.mark.long
async def test_damaged_pages_do_not_end_the_process(md, monkeypatch):
    monkeypatch.setattr(native, "_REFRESH_S", 600)
    names, declined = grow(md, chance := random.Random(1), 80), Counter()
    async with serving(md) as node:
        requests = [some_request(md, chance, names) for _ in range(60)]
        requests = [one for one in requests if isinstance(await node.native(one), tuple)]
        file, page_bytes = os.open(md.store.data_path, os.O_RDWR), md.store._env.stat()["psize"]
        intact = os.pread(file, 1 << 26, 0)
        try:
            for _ in range(200):
                damaged = bytearray(intact)
                for page in range(2 * page_bytes, len(intact), page_bytes):
                    for _ in range(chance.choice((0, 0, 1, 20))):
                        damaged[page + chance.randrange(chance.choice((80, page_bytes)))] = chance.randrange(256)
                os.pwrite(file, damaged, 0)
                for request in chance.sample(requests, 5):
                    found = await node.native(request)
                    assert found is Declined or isinstance(found, tuple)
                    declined[found is Declined] += 1
        finally:
            os.pwrite(file, intact, 0)
            os.close(file)
    assert min(declined[True], declined[False]) > 50


@pytest.mark.long
async def test_malformed_requests_are_refused_on_a_connection_that_stays(md, monkeypatch):
    monkeypatch.setattr(native, "WAIT_MS", 0)
    names, seen = grow(md, chance := random.Random(2), 30), set()
    async with serving(md) as node:
        node.readers.refresh()
        for _ in range(1500):
            control = bytearray(msgspec.msgpack.encode(request := some_request(md, chance, names)))
            at = chance.randrange(min(len(control), 12))
            control[at : at + chance.choice((0, 1, 1, 999))] = chance.randbytes(chance.choice((1, 1, 9)))
            method = dataclasses.replace(METHODS[type(request)], request=msgspec.Raw)
            found = await node.native(msgspec.Raw(bytes(control)), method)
            seen.add(tuple if isinstance(found, tuple) else found)
        assert await node.native(m.StatFs(), m.STATFS) is Declined
    assert seen == {tuple, BadMessage, Declined}


@pytest.mark.release
@each_sanitizer
def test_under_sanitizers(tmp_path_factory, sanitizer):
    run_sanitized(
        sanitizer,
        tmp_path_factory.mktemp("san"),
        [STORE_READS],
        __file__,
        "-k",
        "not sanitizers and not cold_store and not maps_are",
    )


@pytest.mark.long
@pytest.mark.parametrize("reader", ["native", "python"])
async def test_fetch_from_a_cold_store_waits_for_few_pages(tmp_path, monkeypatch, reader):
    files = 1000
    monkeypatch.setattr(native, "WAIT_MS", 20_000)
    monkeypatch.setattr(map_advice, "total_bytes", lambda: 0)  # the store is larger than memory
    with closing(LmdbStore.open(str(tmp_path / "store"), bytes_max=1 << 28)) as store:
        md, store.commits_later = Metadata(store), True
        inos = [md.create(b"%d" % number).ino for number in range(files)]
        for ino in inos:
            put(md, keys.inline(ino), bytes(8192))
        store.commit()
        map_advice.advise(store.data_path, mmap.MADV_DONTNEED)
        drop_pages(store.data_path)
        async with serving(md) as node:
            await node.native(r.ReaderFetch(0, ()))
            before = resource.getrusage(resource.RUSAGE_SELF)
            while inos:
                reply, _ = await getattr(node, reader)(r.ReaderFetch(md.machine.applied_index, tuple(inos[:256])))
                del inos[: len(reply.items)]
            after = resource.getrusage(resource.RUSAGE_SELF)
    if after.ru_inblock == before.ru_inblock:
        pytest.skip("the temporary directory is in memory")
    print(f"{reader}: {after.ru_majflt - before.ru_majflt} major faults for {files} files")
    assert after.ru_majflt - before.ru_majflt < files // 2, "without readahead, each file takes two"


def drop_pages(path):
    with open(path, "rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@pytest.mark.long
async def test_maps_are_random_only_while_the_store_is_large(md, monkeypatch):
    def are_random():
        entries = Path("/proc/self/smaps").read_text().split(md.store.data_path)[1:]
        return ["rr" in entry.partition("VmFlags:")[2].partition("\n")[0].split() for entry in entries]

    monkeypatch.setattr(map_advice, "total_bytes", lambda: 4 << 20)
    async with serving(md) as node:
        await node.native(r.ReaderFetch(0, ()))
        assert are_random() == [False, False]
        for number in range(150):
            put(md, keys.inline(md.create(b"%d" % number).ino), bytes(8192))
        md.store.commit()
        with trio.fail_after(20):
            while are_random() != [True, True]:
                await trio.sleep(0.1)


@pytest.mark.parametrize(("count", "alone", "together"), [(4, 4, 4), (5, 5, 0), (255, 255, 0), (256, 0, 0)])
async def test_a_file_that_is_requested_alone_brings_more_extents(md, count, alone, together):
    ino, name = md.create(b"file").ino, (ROOT_INODE, b"file")
    for number in range(count):
        md.write(ino, 1000 * number, 500)
    async with serving(md) as node:
        for ask in (node.native, node.python):
            assert len((await ask(r.ReaderLookup(0, *name, True)))[0].extents) == alone
            for files, expected in ((1, alone), (2, together)):
                for request in (r.ReaderFetch(0, (ino,) * files), r.ReaderLookupMany(0, (name,) * files, True)):
                    assert len((await ask(request))[0].items[0].extents) == expected
