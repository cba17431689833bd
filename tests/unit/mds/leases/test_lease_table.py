"""The table of leases: who has to drop what before a mutation, and what may be cached while one is on its way."""

import pytest

from harness.in_process.metadata import ALICE, ROOT, Metadata, command
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.leases.lease_table import LeaseTable
from shoalfs.mds.ops.invalidation import touched_by
from shoalfs.mds.ops.write_set import WriteSet

A, B, C = SessionId(1), SessionId(2), SessionId(3)
DIR, FILE, OTHER = InodeId(10), InodeId(11), InodeId(12)


@pytest.fixture
def table():
    return LeaseTable(per_session_max=1_000)


def drop(table, change):
    for session in list(change.recalls):
        table.acknowledged(change, session)


def test_who_holds_a_lease_is_told_and_who_mutates_is_not(table):
    for session in (A, B):
        assert table.lease_inode(session, FILE)
        assert table.lease_names(session, DIR, b"f")
    change = table.begin(A, WriteSet({(DIR, b"f")}, {FILE, DIR}))
    assert set(change.recalls) == {B}
    assert change.recalls[B].inodes == {FILE}
    assert change.recalls[B].names == {(DIR, b"f")}


def test_nothing_is_told_to_those_who_know_nothing(table):
    assert table.lease_inode(B, OTHER)
    assert table.lease_names(B, OTHER, b"f")
    assert not table.begin(A, WriteSet({(DIR, b"f")}, {FILE, DIR})).recalls


def test_what_is_being_changed_is_not_leased_to_anybody(table):
    change = table.begin(A, WriteSet({(DIR, b"f")}, {FILE}))
    for session in (A, B):
        assert not table.lease_inode(session, FILE)
        assert not table.lease_names(session, DIR, b"f")
        assert not table.lease_names(session, DIR, None), "a listing has the name in it"
        assert table.lease_names(session, DIR, b"g"), "another name of the directory"
    table.end(change)
    table.end(change)
    assert table.lease_inode(B, FILE)
    assert table.lease_names(B, DIR, b"f")
    assert table.lease_names(B, DIR, None)


def test_reply_to_a_mutation_is_leased_unless_another_runs(table):
    mine = table.begin(A, WriteSet(inodes={FILE}))
    assert table.lease_inode(A, FILE, mine)
    theirs = table.begin(B, WriteSet(inodes={FILE}))
    assert A in theirs.recalls, "what was leased at the end of the first is called back for the second"
    assert not table.lease_inode(A, FILE, mine)
    assert not table.lease_inode(B, FILE, theirs)


def test_a_new_inode_is_leased_to_its_maker(table):
    change = table.begin(A, WriteSet({(DIR, b"new")}, {DIR}))
    assert table.lease_inode(A, OTHER, change)
    table.end(change)
    assert set(table.begin(B, WriteSet(inodes={OTHER})).recalls) == {A}


def test_a_name_is_changed_by_one_at_a_time_and_an_inode_by_many(table):
    first = table.begin(A, WriteSet({(DIR, b"f")}, {DIR}))
    assert table.blocked(WriteSet({(DIR, b"f")}))
    assert not table.blocked(WriteSet({(DIR, b"g")}, {DIR}))
    second = table.begin(B, WriteSet({(DIR, b"g")}, {DIR}))
    table.end(first)
    assert not table.lease_inode(C, DIR), "the second still changes it"
    table.end(second)
    assert table.lease_inode(C, DIR)


def test_acknowledged_recall_is_not_repeated_before_a_new_lease(table):
    table.lease_inode(B, FILE)
    change = table.begin(A, WriteSet(inodes={FILE}))
    table.acknowledged(change, B)
    assert not change.recalls
    table.end(change)
    assert not table.begin(A, WriteSet(inodes={FILE})).recalls


def test_a_lease_on_names_outlives_the_recall_of_one_name(table):
    table.lease_names(B, DIR, b"f")
    change = table.begin(A, WriteSet({(DIR, b"f")}))
    drop(table, change)
    table.end(change)
    assert table.begin(A, WriteSet({(DIR, b"g")})).recalls[B].names == {(DIR, b"g")}


def test_the_end_of_a_session_lets_those_go_who_wait_for_it(table):
    table.lease_inode(B, FILE)
    table.lease_names(B, DIR, None)
    change = table.begin(A, WriteSet({(DIR, b"f")}, {FILE}))
    table.forget(B)
    table.acknowledged(change, B)
    assert not change.recalls
    assert table.held_by(B) == 0


def test_old_write_lease_is_released_while_its_holder_commits(table):
    """Found by tests/sim/leases/file_world.py: a commit had met the new leader before the report that named the file
    did."""
    commit = table.begin(A, WriteSet(inodes={FILE}))
    assert not table.lease_write(B, FILE)
    assert table.lease_write(A, FILE)
    table.end(commit)
    assert table.writer(FILE) == A
    assert not table.lease_write(B, FILE)


def test_session_over_its_bound_has_its_oldest_leases_recalled():
    table = LeaseTable(per_session_max=32)
    assert all(table.lease_inode(A, InodeId(number)) for number in range(1, 33))
    assert not table.lease_inode(A, InodeId(33))
    surplus = table.crowded(A)
    assert surplus.inodes == {1, 2}
    change = table.call_back(A, surplus)
    assert set(change.recalls) == {A}
    assert not table.lease_inode(B, InodeId(1)), "an answer on its way must not meet the acknowledgement"
    table.acknowledged(change, A)
    table.end(change)
    assert table.lease_inode(A, InodeId(33))
    assert table.held_by(A) == 31


# --- what a mutation touches -----------------------------------------------------------------------------------------


@pytest.fixture
def tree():
    metadata = Metadata()
    tree = {b"d": metadata.mkdir(b"d").ino, b"f": metadata.create(b"f").ino, b"g": metadata.create(b"g").ino}
    return metadata, tree


def touched(metadata, *requests):
    with metadata.store.read() as txn:
        return touched_by(txn, [command(request) for request in requests])


def test_names_lead_to_the_inodes_that_are_touched(tree):
    metadata, ino = tree
    root, f, g, d = ROOT_INODE, ino[b"f"], ino[b"g"], ino[b"d"]
    cases = [
        (m.Create(ROOT, root, b"new", 0o644, True), {(root, b"new")}, {root}),
        (m.Create(ROOT, root, b"f", 0o644, False), {(root, b"f")}, set()),
        (m.Mkdir(ROOT, root, b"new", 0o755), {(root, b"new")}, {root}),
        (m.Link(ROOT, f, d, b"l"), {(d, b"l")}, {d, f}),
        (m.Unlink(ROOT, root, b"f"), {(root, b"f")}, {root, f}),
        (m.Rmdir(ROOT, root, b"d"), {(root, b"d")}, {root, d}),
        (m.Unlink(ROOT, root, b"absent"), {(root, b"absent")}, {root}),
        (m.Rename(ROOT, root, b"f", root, b"g"), {(root, b"f"), (root, b"g")}, {root, f, g}),
        (m.Rename(ROOT, root, b"f", d, b"x"), {(root, b"f"), (d, b"x")}, {root, d, f}),
        (m.SetAttr(ROOT, f, mode=0o600), set(), {f}),
        (m.CommitInline(f, ()), set(), {f}),
        (m.SetXattr(ROOT, g, b"user.x", b""), set(), {g}),
    ]
    for request, names, inodes in cases:
        found = touched(metadata, request)
        assert (found.names, found.inodes) == (names, inodes), request


def test_malformed_request_touches_nothing(tree):
    metadata, _ = tree
    assert not touched(metadata, m.ReserveChunks(1))
    for request in (
        m.Unlink(ALICE, InodeId(0), b"x"),
        m.Unlink(ALICE, InodeId(-5), b"x"),
        m.Unlink(ALICE, ROOT_INODE, b"n" * 10_000),
        m.Rename(ALICE, ROOT_INODE, b"", ROOT_INODE, b""),
    ):
        touched(metadata, request)


def test_lease_of_many_inodes_refuses_changed_and_excess_ones():
    table = LeaseTable(per_session_max=16)
    inos = [InodeId(number) for number in range(100, 130)]
    change = table.begin(B, WriteSet(inodes={inos[1]}))
    assert table.lease_write(B, inos[2])
    assert table.lease_inodes(A, inos, dry_run=True) == inos[1:3], "and it takes no room"
    assert table.lease_inodes(A, inos[:4]) == inos[1:3]
    assert table.lease_inodes(A, inos[:4]) == inos[1:3], "what it has it keeps"
    assert table.lease_inodes(A, inos[4:]) == inos[18:]
    assert table.lease_inodes(A, inos[4:]) == inos[18:], "there is no more room"
    assert table.lease_inodes(C, inos[:1]) == []
    assert set(table.begin(C, WriteSet(inodes={inos[0]})).recalls) == {A}
    table.end(change)


def test_late_acknowledgement_of_a_change_that_was_given_up_ends_no_newer_lease():
    table, reader, ino = LeaseTable(16), SessionId(2), InodeId(9)
    table.lease_inode(reader, ino)
    change = table.begin(SessionId(1), WriteSet(inodes={ino}))
    table.end(change)
    assert table.lease_inode(reader, ino)
    table.acknowledged(change, reader)
    assert table.holders(ino) == {reader}
