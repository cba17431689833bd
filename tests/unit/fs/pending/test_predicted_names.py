"""Numbered files in a shared directory need few requests, and no other mount can notice."""

import errno
import os
from contextlib import asynccontextmanager

import pytest
import trio

from harness.in_process.clients import administer
from harness.native.compiled_part import CREATING_THREAD
from shoalfs.base.errors import PosixError
from shoalfs.fs.pending import name_pattern, native_creates
from shoalfs.mds import messages as m
from shoalfs.mds.leader import quota_leases
from shoalfs.mds.leases import sharing
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_claimed_names import cluster, published, shared  # noqa: F401
from unit.fs.pending.test_directory_leases import changes, listed
from unit.fs.pending.test_write_leases import counted

NEXT = b"n4"


@asynccontextmanager
async def predicted(cluster, monkeypatch):  # noqa: F811
    """The first mount has created n0 to n3, the last without a request, and has a claim on NEXT."""
    monkeypatch.setattr(sharing, "_PAUSE_MS_MAX", 0)
    monkeypatch.setattr(name_pattern, "_AHEAD_S", 600.0)
    async with shared(cluster, monkeypatch) as (one, two, directory):
        await two.vfs.attributes.getattr(directory)
        for number in range(4):
            await one.make(b"n%d" % number, directory)
        assert one.cache.shared.unused(directory, NEXT)
        yield one, two, directory


async def test_numbered_files_need_few_requests_also_if_they_are_renamed(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, two, directory):
        sent, size = counted(two), len(await listed(one, directory))
        made = [(await published(two, directory, b"%d" % number))[0] for number in range(0, 120, 3)]
        assert (sent.count("mds.claim"), sent.count("mds.lookup"), changes(sent)) == (7, 0, [])
        assert [(await one.vfs.lookup(ROOT, directory, b"%d" % number)).ino for number in range(0, 120, 3)] == made
        assert len(await listed(one, directory)) == size + 40


@pytest.mark.parametrize("asker", [0, 1], ids=["here", "elsewhere"])
async def test_a_stat_counts_the_predicted_names_that_were_used(cluster, monkeypatch, asker):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (*clients, directory):
        size = (await clients[asker].vfs.attributes.getattr(directory)).size_bytes
        assert size == len(await listed(clients[1], directory))


async def test_a_permission_check_recalls_nothing(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, two, directory):
        monkeypatch.setattr(two.pending, "checks_rights", lambda *_: True)
        assert (await two.vfs.attributes.stat(directory, thread=CREATING_THREAD)).mode & 0o777 == 0o777
        assert one.cache.shared.unused(directory, NEXT)


@pytest.mark.parametrize("winner", [0, 1], ids=["here", "elsewhere"])
@pytest.mark.parametrize("call", ["create", "mkdir", "rename"])
async def test_a_predicted_name_has_one_winner(cluster, monkeypatch, call, winner):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (*clients, directory):
        first = clients[winner]
        if call == "rename":
            await first.make(b"own", directory)
            await first.vfs.rename(ROOT, directory, b"own", directory, NEXT, m.RenameFlags.NOREPLACE)
        else:
            await (first.make(NEXT, directory) if call == "create" else first.vfs.mkdir(ROOT, directory, NEXT, 0o755))
        for client in clients:
            with pytest.raises(PosixError) as refused:
                await client.make(NEXT, directory, os.O_RDWR | os.O_EXCL)
            assert refused.value.errno == errno.EEXIST


async def test_a_prediction_ends_before_a_name_that_exists(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, two, directory):
        await two.write_file(b"m4", b"theirs", directory)
        await two.pending.commit_closed()
        await two.make(b"k4", directory)
        for letter in (b"m", b"k"):
            for number in range(3):
                await one.make(b"%s%d" % (letter, number), directory)
            assert [bool(one.cache.shared.unused(directory, letter + last)) for last in (b"3", b"4")] == [True, False]


async def test_a_user_without_permission_cannot_use_a_predicted_name(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, two, directory):
        await two.vfs.attributes.setattr(m.SetAttr(ROOT, directory, mode=0o755))
        assert not one.cache.shared.unused(directory, NEXT)
        await one.make(b"n4", directory)
        assert one.cache.shared.unused(directory, b"n5")
        with pytest.raises(PosixError) as refused:
            await one.vfs.create(m.Credentials(1000, 1000, ()), directory, b"n5", 0o644, os.O_RDWR)
        assert refused.value.errno == errno.EACCES


async def test_the_extension_uses_none_once_the_pending_files_reach_their_bound(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, two, directory):
        for name in (NEXT, b"n5"):
            await one.make(name, directory)
        made = one.compiled.create(directory, b"n6")
        monkeypatch.setattr(native_creates, "NEW_FILES_MAX", len(one.new_files) + 1)
        assert b"n7" in one.compiled.granted[directory].claims
        one.compiled.give(made.node)
        assert one.compiled.create(directory, b"n7") is None
        assert (await two.vfs.lookup(ROOT, directory, b"n6")).ino == made.node


async def test_none_is_granted_beside_a_reader(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, two, directory):
        monkeypatch.setattr(sharing, "_PAUSE_MS_MIN", 600_000)
        monkeypatch.setattr(sharing, "_PAUSE_MS_MAX", 600_000)
        await two.vfs.attributes.getattr(directory)
        ino, _ = await one.make(NEXT, directory)
        assert one.new_files[ino].is_claimed
        assert not one.cache.shared.unused(directory, b"n5")


async def test_a_tight_quota_ends_them(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, _, directory):
        account = m.Account(m.AccountKind.DIRECTORY, directory)
        await administer(cluster, m.Op.SET_QUOTA, m.SetQuota(account, m.Limits(size_bytes=2**20)))
        assert not one.cache.shared.unused(directory, NEXT)


async def test_a_quota_that_becomes_tight_ends_them_at_the_next_commit(cluster, monkeypatch):  # noqa: F811
    async with predicted(cluster, monkeypatch) as (one, _, directory):
        account = m.Account(m.AccountKind.DIRECTORY, directory)
        await administer(cluster, m.Op.SET_QUOTA, m.SetQuota(account, m.Limits(size_bytes=2**40)))
        _, number = await one.make(NEXT, directory)
        assert one.cache.shared.unused(directory, b"n5")
        monkeypatch.setattr(quota_leases, "TIGHT_BYTES", 2**41)
        await one.vfs.files.fsync(number)
        with trio.fail_after(5):
            while one.cache.shared.unused(directory, b"n5"):
                await trio.sleep(0.01)


async def test_two_calls_that_create_one_name_keep_its_claim(cluster, monkeypatch):  # noqa: F811
    """Only a client without a kernel can do that."""
    async with predicted(cluster, monkeypatch) as (one, two, directory):
        inos = []

        async def make(client):
            inos.append((await client.make(b"same", directory, os.O_RDWR))[0])

        async with trio.open_nursery() as nursery:
            for client in (one, one, two):
                nursery.start_soon(make, client)
        assert inos == [(await two.vfs.lookup(ROOT, directory, b"same")).ino] * 3
