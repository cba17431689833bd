"""Listings without attributes, and reading ahead."""

import ctypes
import os
import random
import stat
from contextlib import closing

import msgspec
import pytest

from harness.in_process.metadata import ROOT, Metadata
from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.query import listings, reads
from shoalfs.mds.store import keys, read_around, records
from shoalfs.mds.store.lmdb_store import LmdbStore
from shoalfs.mds.store.read_ahead import ReadAhead
from shoalfs.mds.store.txn import readable_rows


@pytest.fixture
def md(tmp_path):
    with closing(LmdbStore.open(str(tmp_path))) as store:
        Metadata(store)
        with store.write() as txn:
            made = records.FORMAT.require(txn, keys.FORMAT)
            older = msgspec.structs.replace(made, cluster_version=8)
            records.FORMAT.store(txn, keys.FORMAT, older)
        yield Metadata(store)


def upgrade(md):
    """Names that are created from now on have their type in the listing."""
    md.apply(encode_entry(0, [], cluster_version=9))


def overwrite(md, key, stored):
    with md.store._env.begin(write=True) as txn:
        txn.put(key, stored)


def as_received(md, request):
    with md.store.read() as txn:
        page, names = reads.read_names(txn, request) if request.names_only else (reads.readdir(txn, request), b"")
    return msgspec.msgpack.decode(msgspec.msgpack.encode(page), type=m.Listing), names


def all_names(md, count):
    found, eof = [], False
    while not eof:
        request = m.ReadDir(ROOT, ROOT_INODE, found[-1][0] if found else 0, count, names_only=True, with_kinds=True)
        page, payload = as_received(md, request)
        names = msgspec.msgpack.decode(payload)
        assert len(names) <= count
        assert page.last_cookie == (names[-1][0] if names else 0)
        assert len(payload) <= 3 + listings.LISTING_BYTES_MAX, "with the length of the array"
        found += [(*name, kind) for name, kind in zip(names, page.kinds, strict=True)]
        eof = page.eof
    return found


@pytest.mark.parametrize("count", [1, 7, 29, 30, 1000])
@pytest.mark.parametrize("bytes_max", [600, 1 << 19])
def test_listing_without_attributes_has_the_same_entries(md, monkeypatch, count, bytes_max):
    assert all_names(md, count) == []
    for number in range(31):
        if number == 12:
            upgrade(md)
        (md.create if number % 3 else md.mkdir)(b"%d" % (number * 17 % 31) + b"n" * 8 * number)
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"0"))
    expected = [
        (one.cookie, one.name, one.inode.ino, one.inode.mode >> 12)
        for one in as_received(md, m.ReadDir(ROOT, ROOT_INODE, 0, 100))[0].entries
    ]
    monkeypatch.setattr(listings, "LISTING_BYTES_MAX", bytes_max)
    assert all_names(md, count) == expected


def test_types_are_recorded_only_after_the_upgrade_and_follow_renames(md):
    def stored():
        with md.store.read() as txn:
            return [msgspec.msgpack.decode(row)[2:] for _, row in txn.range(*keys.under(b"E", ROOT_INODE))]

    md.create(b"a")
    upgrade(md)
    md.mkdir(b"b")
    assert stored() == [[], [stat.S_IFDIR]]
    md.do(m.Rename(ROOT, ROOT_INODE, b"a", ROOT_INODE, b"b", m.RenameFlags.EXCHANGE))
    assert stored() == [[stat.S_IFDIR], [stat.S_IFREG]]
    overwrite(md, keys.dentry(ROOT_INODE, b"a"), b"not read")
    assert [(name, kind) for _, name, _, kind in all_names(md, 10)] == [(b"a", 4), (b"b", 8)]


@pytest.mark.parametrize("harm", ["checksum", "encoding", "lost"])
def test_name_with_damaged_entry_is_listed_with_unknown_kind(md, harm):
    for name in (b"c", b"b", b"a"):
        md.create(name)
    key = keys.dentry(ROOT_INODE, b"b")
    with md.store.write() as txn:
        txn.delete(key) if harm == "lost" else txn.put(key, b"\xc1")
    if harm == "checksum":
        overwrite(md, key, bytes(12))
    assert [(name, kind) for _, name, _, kind in all_names(md, 10)] == [(b"c", 8), (b"b", 0), (b"a", 8)]


def test_view_does_not_see_later_commits(md):
    with md.store.read() as txn:
        md.create(b"later")
        assert reads.read_names(txn, m.ReadDir(ROOT, ROOT_INODE, 0, 9))[0].last_cookie == 0


@pytest.mark.parametrize("other", [bytes(8), b"\x7f" * 8], ids=["earlier", "later"])
def test_damaged_key_amid_a_range_is_not_its_end(md, tmp_path, other):
    for number in range(8):
        md.create(b"%d" % number)
    key = keys.listing(ROOT_INODE, all_names(md, 9)[4][0])
    with open(tmp_path / "data.mdb", "r+b") as file:
        os.pwrite(file.fileno(), file.read().replace(key, b"E" + other + key[9:]), 0)
    for names_only in (False, True):
        with pytest.raises(DamagedRecord):
            as_received(md, m.ReadDir(ROOT, ROOT_INODE, 0, 99, names_only=names_only))
    with md.store.read() as txn, pytest.raises(DamagedRecord):
        list(txn.range(*keys.under(b"E", ROOT_INODE), reverse=not any(other)))  # so that the key seems past the end
    with md.store.read() as txn, pytest.raises(DamagedRecord, match="out of order"):
        list(readable_rows(txn, *keys.under(b"E", ROOT_INODE), pytest.fail))


def test_scan_does_not_skip_the_rows_that_a_damaged_key_has_overtaken(md, tmp_path):
    for number in range(8):
        md.create(b"%d" % number)
    with open(tmp_path / "data.mdb", "r+b") as file:
        os.pwrite(file.fileno(), file.read().replace(keys.listing(ROOT_INODE, 5), keys.listing(ROOT_INODE, 99)), 0)
    with md.store.read() as txn, pytest.raises(DamagedRecord, match="out of order"):
        list(readable_rows(txn, *keys.under(b"E", ROOT_INODE), lambda _: None))


def test_long_inline_data_is_read_ahead_in_few_runs(md, tmp_path, monkeypatch):
    contents, advised = {ino: random.Random(ino).randbytes(30 * ino) for ino in range(1, 200)}, []
    with md.store.write() as txn:
        for ino, data in contents.items():
            txn.put(keys.inline(ino), data)
    monkeypatch.setattr(read_around, "madvise", lambda at, size, _: advised.append(range(at, at + size)))
    with md.store.read() as txn:
        ReadAhead().begin(txn, [*contents, 999])
    assert len(advised) < 20
    with md.store._env.begin(buffers=True) as txn:
        for ino in range(100, 190):
            value = txn.get(keys.inline(ino))
            assert ctypes.string_at(address := read_around._address(value), len(value)) == value
            assert any(address in run for run in advised)
