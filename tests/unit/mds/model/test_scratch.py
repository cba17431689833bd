"""Scratch and cache directories in the state machine, and the choice of files to evict."""

import errno
import random

import msgspec
import pytest

from harness.in_process.metadata import ROOT, Metadata, contents
from shoalfs.base.errors import NotAllowed, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB, TIME_NS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.backup import dump_format
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import scratch, store_format, trash, usage
from shoalfs.mds.query.cache_scan import CacheScan
from shoalfs.mds.store import keys


@pytest.fixture
def md():
    md = Metadata()
    yield md
    assert md.findings() == []


@pytest.fixture
def cache(md):
    ino = md.mkdir(b"cache").ino
    md.do(m.SetScratch(ino, True, 10 * MIB), session=0)
    return ino


def read(md, ino):
    md.do(m.NoteReads(md.session, (m.ReadFile(ino, 0, TIME_NS_MAX),)), session=0)


def oldest(md, scan):
    while md.read(lambda txn, _: scan.advance(txn, md.now_ns, 3), None):
        pass
    return scan.take()


def test_trash_is_skipped_by_where_a_file_is_removed(md):
    md.do(m.Upkeep(trash_retention_ms=1_000_000), session=0)
    top = md.mkdir(b"top").ino
    stays, leaves = (md.mkdir(name, parent=top).ino for name in (b"stays", b"leaves"))
    older = md.create(b"file", parent=stays).ino
    md.do(m.SetScratch(top, True), session=0)
    rescued = md.create(b"file", parent=leaves).ino
    md.do(m.Rename(ROOT, top, b"leaves", ROOT_INODE, b"best", 0))
    for parent in (stays, leaves):
        md.do(m.Unlink(ROOT, parent, b"file"))
    assert md.read(trash.row_of, older) is None
    assert md.read(trash.row_of, rescued) is not None


def test_cluster_of_version_6_refuses_it_and_stores_the_rows_of_that_version(monkeypatch):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 6)
    md = Metadata()
    with pytest.raises(NotAllowed):
        md.do(m.SetScratch(ROOT_INODE, True), session=0)
    assert len(msgspec.msgpack.decode(contents(md.store)[keys.inode(ROOT_INODE)])) == 29
    assert b"scratch" not in md.read(lambda txn, _: b"".join(dump_format.lines(txn)), None)


def test_directory_with_files_cannot_become_a_cache_but_a_cache_is_resized(md, cache):
    with pytest.raises(PosixError, check=lambda error: error.errno == errno.ENOTEMPTY):
        md.do(m.SetScratch(ROOT_INODE, True, MIB), session=0)
    md.create(b"file", parent=cache)
    md.do(m.SetScratch(cache, True, 20 * MIB), session=0)
    assert md.read(usage.quota_of, usage.of_directory(cache)).limits.size_bytes == 22 * MIB
    md.do(m.SetQuota(m.Account(m.AccountKind.DIRECTORY, cache), m.Limits(30 * MIB)), session=0)
    assert md.read(scratch.cache_bytes, cache) == 20 * MIB
    md.do(m.SetScratch(cache, False), session=0)
    assert md.read(usage.quota_of, usage.of_directory(cache)) is None


@pytest.mark.parametrize("event", ["nothing", "read", "replaced", "moved out", "unset"])
def test_chosen_file_is_evicted_only_if_nothing_has_happened_since(md, cache, event):
    parent = md.mkdir(b"sub", parent=cache).ino
    ino = md.create(b"file", parent=parent).ino
    request = oldest(md, CacheScan(cache))
    if event == "read":
        read(md, ino)
    elif event == "replaced":
        ino = md.create(b"new").ino
        md.do(m.Rename(ROOT, ROOT_INODE, b"new", parent, b"file", 0))
    elif event == "moved out":
        md.do(m.Rename(ROOT, cache, b"sub", ROOT_INODE, b"sub", 0))
    elif event == "unset":
        md.do(m.SetScratch(cache, False), session=0)
    md.do(request, session=0)
    assert md.read(inodes.load, ino).nlink == (event != "nothing")


@pytest.mark.parametrize("seed", range(3))
def test_files_go_in_the_order_of_their_last_use_with_few_candidates(md, cache, seed):
    chance, directories = random.Random(seed), [cache]
    for number in range(8):
        directories.append(md.mkdir(b"d%d" % number, parent=chance.choice(directories)).ino)
    order = [md.create(b"%d" % number, parent=chance.choice(directories)).ino for number in range(40)]
    scan = CacheScan(cache, candidates_max=6)
    for _ in range(200):
        order.append(order.pop(chance.randrange(len(order))))
        read(md, order[-1])
        md.do(oldest(md, scan), session=0)
        left = [ino for ino in order if md.read(inodes.load, ino).nlink]
        assert left in (order, order[1:])
        if not (order := left):
            break
    assert not order
