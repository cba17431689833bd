"""Inline extents in the state machine: whatever is done to a file, they are its bytes, and no chunk is counted."""

import errno
import io
import json

import msgspec
import pytest

from harness.in_process.metadata import ROOT, Metadata, contents
from shoalfs.base.errors import BadMessage, LayoutConflict, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.data.merging.tail import inline_extent
from shoalfs.mds import messages as m
from shoalfs.mds.backup import dump_format
from shoalfs.mds.messages.membership import Member
from shoalfs.mds.ops.data import clone_range
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import reads
from shoalfs.mds.raft.membership import founders, with_learner
from shoalfs.mds.store import keys, records

HEAD = 200  # bytes of the file that are in a chunk
replace = msgspec.structs.replace


@pytest.fixture
def md():
    md = Metadata()
    md.add_targets()
    yield md
    assert md.findings() == []


@pytest.fixture
def ino(md):
    ino = md.create(b"log").ino
    md.write(ino, 0, HEAD)
    for line in (b"first", b"second", b"third"):
        append(md, ino, line)
    return ino


def append(md, ino, data):
    return md.do(m.CommitExtents(ino, (inline_extent(0, data),), (), append=True))


def page(md, ino):
    return md.read(reads.get_extents, m.GetExtents(ino, 0, 1 << 40))[0]


def inlined(md, ino):
    return [(extent.offset_bytes, extent.data) for extent in page(md, ino).extents if extent.is_inline]


def rows(md, prefix):
    return [key for key in contents(md.store) if key[:1] == prefix]


def test_appends_land_at_the_end_and_count_as_bytes_of_the_file(md, ino):
    done = append(md, ino, b"fourth")
    assert (done.offset_bytes, done.inode.size_bytes, done.inode.used_bytes) == (HEAD + 16, HEAD + 22, HEAD + 22)
    assert inlined(md, ino) == [(200, b"first"), (205, b"second"), (211, b"third"), (216, b"fourth")]
    assert len(rows(md, b"K")) == 1


def test_truncation_holes_and_later_writes_cut_them(md, ino):
    md.do(m.SetAttr(ROOT, ino, size_bytes=HEAD + 13))
    md.do(m.Allocate(ino, HEAD + 7, 2, m.AllocateMode.PUNCH_HOLE | m.AllocateMode.KEEP_SIZE))
    md.write(ino, HEAD - 1, 3)
    assert inlined(md, ino) == [(202, b"rst"), (205, b"se"), (209, b"nd"), (211, b"th")]
    assert not rows(md, b"Z")


def test_a_removed_file_leaves_its_chunk_as_garbage_and_nothing_else(md, ino):
    md.do(m.Unlink(ROOT, ROOT_INODE, b"log"))
    assert md.do(m.Reap(ino), session=0).done
    assert (len(rows(md, b"X")), len(rows(md, b"K")), len(rows(md, b"Z"))) == (0, 0, 1)


def test_a_clone_copies_them_in_bounded_steps(md, ino, monkeypatch):
    monkeypatch.setattr(clone_range, "CLONE_INLINE_BYTES_MAX", 11)
    copy = md.create(b"copy").ino
    assert md.do(m.CloneRange(ino, copy, 2, 0, 1000)).length_bytes == HEAD + 9
    assert md.do(m.CloneRange(ino, copy, HEAD + 12, HEAD + 10, 1000)).length_bytes == 4
    assert inlined(md, copy) == [(198, b"first"), (203, b"second"), (210, b"hird")]


def merge(md, ino, pieces):
    extent = md.extent(md.chunk(), pieces[0].offset_bytes, pieces[-1].end_bytes - pieces[0].offset_bytes)
    return md.do(m.MergeExtents(ino, tuple(one.without_data() for one in pieces), extent, md.receipts(extent.chunk)))


@pytest.mark.parametrize("count", [1, 3])
def test_a_merge_moves_them_into_a_chunk(md, ino, count):
    merge(md, ino, page(md, ino).extents[1 : 1 + count])
    assert len(inlined(md, ino)) == 3 - count
    assert not rows(md, b"Z")


def test_a_merge_is_refused_if_other_bytes_of_the_same_length_are_there(md, ino):
    pieces = page(md, ino).extents[1:]
    md.do(m.CommitExtents(ino, (inline_extent(HEAD + 5, b"SECOND"),), ()))
    with pytest.raises(LayoutConflict):
        merge(md, ino, pieces)


def test_a_quota_refuses_them(md, ino):
    md.do(m.SetQuota(m.Account(m.AccountKind.DIRECTORY, ROOT_INODE), m.Limits(HEAD + 20)), session=0)
    with pytest.raises(PosixError, check=lambda error: error.errno == errno.EDQUOT):
        append(md, ino, b"12345")
    append(md, ino, b"1234")


GOOD = inline_extent(0, b"bytes")


@pytest.mark.parametrize(
    "extent",
    [
        replace(GOOD, data=b"byte"),
        replace(GOOD, data=b""),
        replace(GOOD, fragments=bytes(32)),
        replace(GOOD, chunk=1 << 48 | 1),
        inline_extent(0, bytes(101)),
    ],
)
def test_a_malformed_or_large_one_is_refused(md, ino, extent):
    with pytest.raises(BadMessage):
        md.do(m.CommitExtents(ino, (extent,), ()))


def test_only_a_commit_to_a_file_with_extents_takes_one(md, ino):
    with pytest.raises(BadMessage):
        append(md, md.create(b"small").ino, b"bytes")
    with pytest.raises(BadMessage):
        md.do(m.MergeExtents(ino, page(md, ino).extents[1:2], inline_extent(HEAD, b"other"), ()))
    number = md.do(m.ReserveInodes(1)).first_ino
    with pytest.raises(BadMessage):
        md.do(m.Create(ROOT, ROOT_INODE, b"new", 0o644, True, ino=number, extents=(GOOD,)))


def test_voters_are_told_and_extents_taken_only_after_the_upgrade(md):
    ino = md.create(b"log").ino
    md.write(ino, 0, HEAD)
    members, _ = with_learner(founders([Member(node, "", "") for node in (1, 2, 3)]), "new", "new", bytes(16))
    with md.store.write() as txn:
        records.MEMBERS.store(txn, keys.MEMBERS, members)
        assert reads.inline_voters(txn) == 3
        made = records.FORMAT.require(txn, keys.FORMAT)
        records.FORMAT.store(txn, keys.FORMAT, replace(made, cluster_version=5))
    md.machine = Machine(md.store, OnDamage.STOP)
    with pytest.raises(BadMessage, match="upgrade finish"):
        append(md, ino, b"early")


def test_pages_are_bounded_by_their_bytes_and_files_with_them_are_not_fetched_in_bulk(md, ino, monkeypatch):
    assert md.read(reads.fetch_files, m.FetchFiles(md.session, (ino,)))[0].items[0].extents == ()
    append(md, ino, bytes(100))
    monkeypatch.setattr(reads, "LISTING_BYTES_MAX", 5 * 80 + 100)
    assert (len(page(md, ino).extents), page(md, ino).eof) == (4, False)


def test_a_dump_has_their_bytes_and_names_the_field_nowhere_else(md, ino):
    with md.store.read() as txn:
        lines = list(dump_format.lines(txn))
    values = [row["value"] for row in map(json.loads, lines) if row.get("row") == "extent"]
    assert ["data" in value for value in values] == [False, True, True, True]
    loaded = {key: value for _, key, value in dump_format.rows(io.BytesIO(b"".join(lines))) if key[:1] == b"X"}
    assert loaded == {key: contents(md.store)[key] for key in rows(md, b"X")}


def test_the_check_asks_no_target_for_them_and_finds_one_that_lacks_bytes(md, ino):
    assert [extent.offset_bytes for one in md.pages() for _, extent in one.extents] == [0]
    key, whole = keys.extent(ino, HEAD), page(md, ino).extents[1]
    with md.store.write() as txn:
        records.EXTENT.store(txn, key, replace(whole, data=b"firs"))
    assert [finding.kind for finding in md.findings()] == ["bad-extent"]
    with md.store.write() as txn:
        records.EXTENT.store(txn, key, whole)
