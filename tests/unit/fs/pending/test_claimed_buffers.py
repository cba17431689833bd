"""Files that the native extension buffers under claims: nobody, here or elsewhere, can tell them from others."""

import time
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio

from shoalfs.fs.native.interface import NOT_INHERITED
from shoalfs.fs.pending.calls import native_creates
from shoalfs.fs.pending.queue.change_queue import request_in
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_claimed_names import cluster, put, share, shared  # noqa: F401 - a fixture
from unit.fs.pending.test_directory_leases import changes, listed
from unit.fs.pending.test_native_creates import make
from unit.fs.pending.test_write_leases import counted

LARGE = bytes(range(256)) * 400


async def offer(client, directory, name):
    assert await client.vfs.lookup_or_none(ROOT, directory, name) is None
    assert client.compiled.granted[directory].is_free(name)


@pytest.fixture
def buffering(cluster, monkeypatch):  # noqa: F811
    """As `shared`. The first mount's extension has inode numbers, and keeps its files until something needs them."""

    @asynccontextmanager
    async def start():
        monkeypatch.setattr(native_creates.NativeCreates, "_take_due", lambda _: None)
        async with shared(cluster, monkeypatch, ordered_close=True) as (one, two, directory):
            with trio.fail_after(10):
                while not (one.compiled.inodes and directory in one.compiled.granted):
                    await put(one, directory, b"%d" % time.time_ns())
                    await trio.sleep(0.01)
            await one.pending.commit_closed()
            yield one, two, directory

    return start


@pytest.mark.long
async def test_a_file_takes_one_request_and_only_a_claimed_name_is_buffered(buffering):
    async with buffering() as (one, two, directory):
        sent, names = counted(one), [b"file%d" % number for number in range(30)]
        for name in names:
            await offer(one, directory, name)
            make(one, directory, name, name)
        assert (sent.count("mds.lookup"), sent.count("mds.claim"), changes(sent)) == (30, 0, [])
        assert one.compiled.create(directory, b"not looked up") is None
        assert [await two.read_file(name, directory) for name in names] == names


@pytest.mark.in_ci("*-closed-small", "*-open-large")
@pytest.mark.parametrize("data", [b"small", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "open"])
@pytest.mark.parametrize("event", ["lookup", "listing", "chmod", "idle", "new leader", "quota"])
async def test_a_buffered_file_outlasts_its_claim(buffering, cluster, event, is_closed, data):  # noqa: F811
    async with buffering() as (one, two, directory):
        for name in (b"file", b"unused"):
            await offer(one, directory, name)
        made = make(one, directory, b"file", data, close=is_closed)
        if event == "lookup":
            assert (await two.vfs.lookup(ROOT, directory, b"file")).ino == made.node
            assert await two.vfs.lookup_or_none(ROOT, directory, b"unused") is None
        elif event == "listing":
            assert b"file" in await listed(two, directory)
        elif event == "chmod":
            await two.vfs.attributes.setattr(m.SetAttr(ROOT, directory, mode=0o2770, gid=7))
        elif event == "idle":
            one.cache.shared.claims.end_idle(0.0)
        elif event == "quota":
            one.pending.credits.quota_set()
        else:
            await cluster.stop_mds()
            await cluster.start_mds()
        found = await two.vfs.lookup(ROOT, directory, b"file")
        assert (found.ino, found.gid) == (made.node, 0)
        assert one.compiled.create(directory, b"unused") is None
        assert await two.read_file(b"file", directory) == data
        assert not one.pending.counts.lost


async def test_a_name_that_python_makes_is_not_free_for_the_extension(buffering):
    async with buffering() as (one, _, directory):
        await offer(one, directory, b"name")
        await one.vfs.mkdir(ROOT, directory, b"name", 0o755)
        assert one.compiled.create(directory, b"name") is None


async def test_the_extension_learns_of_rights_that_have_changed_while_no_name_was_claimed(buffering, monkeypatch):
    async with buffering() as (one, two, directory):
        for name in ("revoke", "revoke_each"):
            monkeypatch.setattr(one.pending.listener, name, lambda _: None)  # as if the mount had no lease to recall
        monkeypatch.setattr(one.pending._native, "_unclaimed", Mock(__bool__=lambda _: False))
        await two.vfs.attributes.setattr(m.SetAttr(ROOT, directory, mode=0o2777, gid=7))
        assert one.compiled.granted[directory].gid == NOT_INHERITED
        await share(directory, one, two)
        await offer(one, directory, b"file")
        assert one.compiled.granted[directory].gid == 7


@pytest.mark.long
async def test_the_directory_gets_the_time_of_the_create_and_not_of_the_commit(buffering):
    async with buffering() as (one, two, directory):
        await offer(one, directory, b"file")
        await trio.sleep(0.3)
        before_ns = time.time_ns()
        make(one, directory, b"file")
        await trio.sleep(0.3)
        one.pending.drain(None)
        (step,) = [entry.step for entry in one.queue.entries]
        dated_ns = request_in(step).attributes.claimed_ns
        assert before_ns <= dated_ns < time.time_ns() - 0.25e9
        assert await two.read_file(b"file", directory) == b"data"
