"""Fields that messages have gained leave no trace in the log entries of older cluster versions."""

import msgspec
import pytest
from msgspec.structs import astuple, replace

from harness.in_process.metadata import OP_OF, ROOT, Metadata, command, contents
from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.versions import KEPT_SET_ID, NEWEST_VERSION, OLDEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import ChangeGrants
from shoalfs.mds.ops.invalidation import touched_by
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.ops.write_set import WriteSet
from shoalfs.mds.store import keys, records

INODE_FIELDS = 32  # in 0.9.0, as all numbers of fields here
FILE, DIRECTORY, TRASHED, OPEN = range(2, 6)

REQUESTS = [
    (m.Unlink(ROOT, ROOT_INODE, b"file"), 3),
    (m.Rmdir(ROOT, ROOT_INODE, b"directory"), 3),
    (m.DateDirectory(DIRECTORY), 1),
    (m.CountOpen(OPEN), 1),
    (m.PurgeTrash((TRASHED,)), 1),
    (m.RestoreTrash(TRASHED), 3),
    (m.RestoreOwn(ROOT, TRASHED, ROOT_INODE, ROOT_INODE, b"trashed"), 6),
    (ChangeGrants(key=bytes(32)), 5),
]
WITH_INODES = [
    m.Create(ROOT, ROOT_INODE, b"new", 0o644, True),
    m.Mkdir(ROOT, ROOT_INODE, b"new", 0o755),
    m.Unlink(ROOT, ROOT_INODE, b"file"),
    m.Rename(ROOT, ROOT_INODE, b"file", ROOT_INODE, b"other"),
    m.CommitInline(FILE, (m.Patch(0, b"data"),)),
    m.SetXattr(ROOT, FILE, b"user.large", bytes(2 * m.FREE_XATTR_BYTES)),
]


def cluster(version):
    md = Metadata()
    with md.store.write() as txn:
        records.FORMAT.store(txn, keys.FORMAT, replace(md.machine._format, cluster_version=version))
        records.UPKEEP.store(txn, keys.UPKEEP, m.Upkeep(trash_retention_ms=10**6))
    md.machine = Machine(md.store, OnDamage.STOP)
    made = md.create(b"file"), md.mkdir(b"directory"), md.create(b"trashed")
    made += (md.do(m.Tmpfile(ROOT, ROOT_INODE, 0o600, False)).inode,)
    assert [inode.ino for inode in made] == [FILE, DIRECTORY, TRASHED, OPEN]
    md.create(b"other")
    md.do(m.Unlink(ROOT, ROOT_INODE, b"trashed"))
    return md


def applied(version, request, fields, *, as_step=False):
    """Returns the outcome of a request of this kind with these fields, and all rows after it."""
    md, op = cluster(version), OP_OF[type(request)]
    sent = command(fields, op=op, seq=next(md.seq))
    if as_step:
        sent = command(m.Steps((m.Step(op, sent.body, FILE if op is m.Op.UNLINK else DIRECTORY),)), seq=sent.seq)
    (outcome,) = md.entry([(md.session if op in (m.Op.UNLINK, m.Op.RMDIR) else 0, sent)])
    if as_step:
        (outcome,) = msgspec.msgpack.decode(outcome.body, type=m.Stepped).outcomes
    return outcome, contents(md.store)


@pytest.mark.parametrize("later", [("unknown",), (True,), (1,)])
@pytest.mark.parametrize(
    ("asked", "known", "as_step"), [*((*one, False) for one in REQUESTS), *((*one, True) for one in REQUESTS[:2])]
)
def test_later_fields_of_a_request_are_skipped_whatever_they_hold(asked, known, as_step, later):
    fields = astuple(asked)[:known]
    outcome, rows = applied(15, asked, fields, as_step=as_step)
    assert not outcome.code, outcome
    assert applied(15, asked, fields + later, as_step=as_step) == (outcome, rows)


@pytest.mark.parametrize("as_step", [False, True])
def test_request_whose_later_field_is_skipped_recalls_the_same_leases(as_step):
    asked = m.CommitInline(FILE, (m.Patch(0, b"data"),))

    def touched(fields):
        sent = command(fields, op=OP_OF[type(asked)])
        if as_step:  # the second step does not decode, so each is looked at alone
            sent = command(m.Steps((m.Step(sent.op, sent.body, FILE), m.Step(m.Op.UNLINK, command([], op=1).body, 9))))
        with cluster(OLDEST_VERSION).store.read() as txn:
            return touched_by(txn, [sent])

    fields = astuple(asked)[: asked.__struct_fields__.index("keeps_set_id")]
    assert touched((*fields, "unknown")) == touched(fields) != WriteSet()


@pytest.mark.parametrize(("asked", "known"), REQUESTS)
def test_later_fields_are_read_once_the_upgrade_is_finished(asked, known):
    assert applied(NEWEST_VERSION, asked, (*astuple(asked)[:known], "unknown"))[0].code == BadMessage.code


@pytest.mark.parametrize(("version", "mode"), [(KEPT_SET_ID.version - 1, 0o755), (KEPT_SET_ID.version, 0o4755)])
def test_commit_keeps_set_id_bits_only_once_all_nodes_would(version, mode):
    md = cluster(version)
    md.do(m.SetAttr(ROOT, FILE, mode=0o4755))
    assert md.do(m.CommitInline(FILE, (m.Patch(0, b"data"),), keeps_set_id=True)).inode.mode & 0o7777 == mode


@pytest.mark.parametrize("asked", WITH_INODES)
def test_recorded_reply_has_inodes_as_0_9_0_encodes_them(asked):
    md = cluster(15)
    md.do(asked)
    with md.store.read() as txn:
        reply = msgspec.msgpack.decode(records.RECORDED.require(txn, keys.slot(md.session, 0)).outcome.body)
    assert {len(field) for field in reply if isinstance(field, list)} == {INODE_FIELDS}


def test_reply_has_a_later_field_of_an_inode_that_is_set():
    assert cluster(NEWEST_VERSION).do(WITH_INODES[-1]).inode.counts_xattrs
