"""Changing all entries of directories that another mount has read takes a few requests, and that mount sees it."""

import os

import pytest

from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.pending.ownership import directory_leases, entry_leases
from shoalfs.fs.pending.ownership.predictions import PAUSE_S, REFUSALS_MIN, UNUSED_MAX, Sweeps
from shoalfs.mds import messages as m
from shoalfs.mds.leader import write_leases
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_ordered_close import changes, mounts  # noqa: F401
from unit.fs.pending.test_write_leases import counted

FILES = 40


@pytest.fixture(autouse=True)
def all_is_large(monkeypatch):
    monkeypatch.setattr(write_leases, "CLOSED_BYTES_MAX", 1)
    for module in (write_leases, entry_leases, directory_leases):
        monkeypatch.setattr(module, "RECALLED_ENTRIES_MAX", 5)


async def entries(client, directory):
    return [entry async for page in client.metadata.list_all(ROOT, directory, 1000) for entry in page.entries]


async def read_tree(client, count):
    """Directories of files that the client has cached."""
    tops = []
    for number in range(count):
        made = await client.session.mutate(m.Op.MKDIR, m.Mkdir(ROOT, ROOT_INODE, b"%d" % number, 0o755), m.Entry)
        tops.append(top := made.inode.ino)
        for name in range(FILES):
            await client.write_file(b"%d" % name, b"data", top)
    await client.pending.commit_closed()
    await client.parts.core.releases.send_all()
    return tops


@pytest.mark.in_ci("chown-True", "unlink-False")
@pytest.mark.long
@pytest.mark.parametrize(("call", "is_busy"), [("chown", False), ("chown", True), ("link", False), ("unlink", False)])
async def test_only_the_first_calls_wait_for_the_leader(mounts, monkeypatch, call, is_busy):  # noqa: F811
    """A busy mount keeps the leases of its directories, so that the other one cannot cache their entries."""
    monkeypatch.setattr(directory_leases, "_BUSY_S", 3600.0 * is_busy)
    async with mounts() as (one, two):
        tops = await read_tree(two, 3)
        links = (await one.vfs.mkdir(ROOT, ROOT_INODE, b"links", 0o755)).ino
        for top in tops:
            assert len(await entries(one, top)) == len(await entries(two, top)) == FILES
        sent = counted(one)
        for top in tops:
            for entry in await entries(one, top):
                ino = (await one.vfs.lookup(ROOT, top, entry.name)).ino
                if call == "chown":
                    await one.vfs.attributes.setattr(m.SetAttr(ROOT, ino, uid=77))
                elif call == "link":
                    await one.vfs.lookup_or_none(ROOT, links, b"%d" % ino)
                    await one.vfs.link(ROOT, ino, links, b"%d" % ino)
                else:
                    await one.vfs.unlink(ROOT, top, entry.name)
        assert sum(op != m.Op.STEPS for op in changes(sent)) <= 2 * REFUSALS_MIN, sent
        assert sent.count("mds.lease_free") <= 2 * REFUSALS_MIN, sent
        found = [await two.vfs.lookup_or_none(ROOT, top, b"%d" % name) for top in tops for name in range(FILES)]
        for inode in filter(None, found):
            assert two.metadata.known(inode.ino) in (None, await two.vfs.attributes.getattr(inode.ino))
        found = [inode and await two.vfs.attributes.getattr(inode.ino) for inode in found]
        expected = {"chown": (77, 1), "link": (0, 2), "unlink": None}[call]
        assert {inode and (inode.uid, inode.nlink) for inode in found} == {expected}


@pytest.mark.long
@pytest.mark.parametrize("is_sweep", [False, True])
async def test_leases_that_were_refused_ahead_are_recalled_together(mounts, monkeypatch, is_sweep):  # noqa: F811
    """As for the directories that are listed ahead of `rm -r`."""
    monkeypatch.setattr(write_leases, "CLOSED_BYTES_MAX", 100)
    monkeypatch.setattr(entry_leases, "RECALLED_ENTRIES_MAX", FILES)
    monkeypatch.setattr(write_leases, "RECALLED_ENTRIES_MAX", FILES)
    monkeypatch.setattr(entry_leases, "_HELD_S", 3600.0)
    monkeypatch.setattr(directory_leases, "_BUSY_S", 0.0)  # a busy writer would keep its directories from being cached
    monkeypatch.setattr(entry_leases.EntryLeases, "_count", lambda self: UNUSED_MAX)
    monkeypatch.setattr(Sweeps, "is_on", lambda self, steps, now_s: is_sweep)
    async with mounts() as (one, two):
        tops = await read_tree(two, 3)
        inos = [*tops]
        for top in tops:
            inos += [entry.inode.ino for entry in await entries(two, top)]
            await entries(one, top)
            await one.vfs.attributes.getattr(top)
        leases = one.pending._own.entries
        await leases._request((), tuple(inos))
        sent = counted(one)
        await leases.ask((tops[0],), tops[0])
        assert sent.count("mds.lease_free") == 1
        assert one.parts.core.cache.writes.issuperset(inos)


async def test_large_file_that_is_open_elsewhere_is_not_recalled_ahead(mounts):  # noqa: F811
    async with mounts() as (one, two):
        closed, opened = [await two.write_file(name, b"data") for name in (b"closed", b"open")]
        await two.open(b"open", os.O_RDONLY)
        await two.vfs.files.register(opened)
        await two.parts.core.releases.send_all()
        for is_sweep, granted in (False, ()), (True, (closed,)):
            request = m.LeaseFree(one.session.session, (), (closed, opened), recalls=True, is_sweep=is_sweep)
            assert (await one.session.read(m.LEASE_FREE, request)).body.granted == granted


def begun() -> Sweeps:
    sweeps = Sweeps()
    for ino in (*[0] * 20, *range(REFUSALS_MIN)):
        assert not sweeps.is_on(0, 0.0)
        sweeps.refused([ino])
    assert sweeps.is_on(0, 0.0)
    return sweeps


@pytest.mark.parametrize(("steps", "goes_on"), [(UNUSED_MAX, True), (10, False)])
def test_sweep_goes_on_while_its_leases_are_used(steps, goes_on):
    sweeps = begun()
    sweeps.recalled(2 * UNUSED_MAX)
    assert sweeps.is_on(steps, 1.0) == goes_on


def test_pause_ends_a_sweep():
    assert not begun().is_on(0, PAUSE_S + 0.1)
