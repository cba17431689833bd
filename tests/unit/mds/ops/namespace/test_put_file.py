"""PUT_FILE creates all of a file, or changes nothing."""

import errno

import pytest
from msgspec.structs import replace

from harness.in_process.metadata import ALICE, ROOT, Metadata
from shoalfs.base.errors import BadMessage, LayoutConflict, PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.model import store_format
from shoalfs.mds.query import reads


def put(md, **fields):
    ino = md.do(m.ReserveInodes(1)).first_ino
    request = m.PutFile(ROOT, ROOT_INODE, b"f", 0o666, False, 0o22, ino, b"data", xattrs=((b"user.a", b"1"),))
    return md.do(replace(request, **fields))


def test_file_replaces_another_within_a_quota_that_has_room_for_one():
    md = Metadata()
    md.add_targets()
    md.do(m.SetQuota(m.Account(m.AccountKind.DIRECTORY, ROOT_INODE), m.Limits(size_bytes=4)), session=0)
    first, chunk = put(md), md.chunk()
    second = put(md, data=b"", extents=(md.extent(chunk, 0, 4),), receipts=md.receipts(chunk))
    assert (first.other, second.other.ino, second.other.nlink) == (None, first.moved.ino, 0)
    assert (second.moved.mode, second.moved.size_bytes) == (0o100644, 4)
    assert md.read(reads.getxattr, m.GetXattr(ROOT, second.moved.ino, b"user.a")).value == b"1"
    for fields in ({"name": b"g"}, {"data": b"longer"}):
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.EDQUOT):
            put(md, **fields)
    assert not md.findings()


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"exclusive": True}, errno.EEXIST),
        ({"name": b".."}, errno.EEXIST),
        ({"name": b"d"}, errno.EISDIR),
        ({"who": ALICE}, errno.EPERM),
        ({"xattrs": ((b"trusted.a", b""),)}, errno.EOPNOTSUPP),
        ({"xattrs": ((b"user.a", bytes(1 << 16)),)}, errno.E2BIG),
        ({"data": bytes(101)}, LayoutConflict),
        ({"ino": 0}, BadMessage),
        ({"ino": 1 << 40}, BadMessage),
    ],
)
def test_refused_file_leaves_the_old_one(fields, expected):
    md = Metadata()
    md.do(m.SetAttr(ROOT, ROOT_INODE, mode=0o1777))
    md.mkdir(b"d")
    old = put(md).moved
    with pytest.raises(ShoalError, check=lambda error: expected in (type(error), error.errno)):
        put(md, **fields)
    assert md.read(reads.lookup, m.Lookup(ROOT, ROOT_INODE, b"f")).inode == old
    assert not md.findings()


def test_operation_is_unknown_before_the_upgrade(monkeypatch):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 7)
    md = Metadata()
    with pytest.raises(BadMessage, match="no such operation"):
        put(md)
