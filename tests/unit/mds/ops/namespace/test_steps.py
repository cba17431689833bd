"""STEPS: in order, once, only on the inodes that were meant, and nothing after a refusal."""

import errno
import random

import msgspec
import pytest

from harness.in_process.metadata import ALICE, OP_OF, ROOT, SECOND_NS, Metadata, command, contents
from shoalfs.base.errors import BadMessage, LayoutConflict
from shoalfs.base.ids import ROOT_INODE as TOP
from shoalfs.base.limits import OUTCOME_BYTES_MAX, STEP_LINKS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.model.step import EARLIER_NS_MAX
from shoalfs.mds.ops.invalidation import touched_by
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import reads
from shoalfs.mds.store import keys, records


@pytest.fixture
def md():
    made = Metadata()
    made.first = made.do(m.ReserveInodes(1_000)).first_ino
    yield made
    assert not made.findings()


def step(request, ino, replaced=0, at_ns=None):
    return m.Step(OP_OF[type(request)], msgspec.Raw(msgspec.msgpack.encode(request)), ino, replaced, at_ns)


def mkdir(name, ino, parent=TOP, at_ns=None):
    return step(m.Mkdir(ROOT, parent, name, 0o755), ino, at_ns=at_ns)


def create(name, ino, parent=TOP, data=b""):
    return step(m.Create(ROOT, parent, name, 0o644, True, ino=ino, data=data), ino)


def link(ino, name):
    return step(m.Link(ROOT, ino, TOP, name), ino)


def go_back(md, cluster_version):
    with md.store.write() as txn:
        made = records.FORMAT.require(txn, keys.FORMAT)
        records.FORMAT.store(txn, keys.FORMAT, msgspec.structs.replace(made, cluster_version=cluster_version))
    md.machine = Machine(md.store, OnDamage.STOP)


def outcomes_in(md, *steps, **entry):
    """Of steps in a log entry with these properties."""
    entry.setdefault("cluster_version", md.machine.cluster_version)
    (outcome,) = md.apply(encode_entry(md.now_ns, [(md.session, command(m.Steps(steps), seq=next(md.seq)))], **entry))
    return msgspec.msgpack.decode(outcome.body, type=m.Stepped).outcomes


def codes(md, *steps):
    return [outcome.code for outcome in md.do(m.Steps(steps)).outcomes]


def names(md, directory=TOP):
    listing = md.read(reads.readdir, m.ReadDir(ROOT, directory, 0, 1_000))
    return {entry.name for entry in listing.entries}


def test_each_builds_on_those_before_it(md):
    inner, file, symlink, gone = range(md.first, md.first + 4)
    reply = md.do(
        m.Steps(
            (
                mkdir(b"d", inner),
                create(b"f", file, inner, b"data"),
                step(m.Symlink(ROOT, inner, b"s", b"f"), symlink),
                mkdir(b"e", gone, inner),
                step(m.Rmdir(ROOT, inner, b"e"), gone),
                step(m.Rename(ROOT, inner, b"f", TOP, b"g"), file),
                step(m.SetAttr(ROOT, inner, mode=0o700), inner),
            )
        )
    )
    assert [outcome.code for outcome in reply.outcomes] == [0] * 7
    assert (names(md), names(md, inner)) == ({b"d", b"g"}, {b"s"})
    assert (set(reply.changed), reply.removed) == ({TOP, inner, file, symlink}, (gone,))
    assert dict(reply.made) == {inner: True, file: False, symlink: False}
    assert msgspec.msgpack.decode(reply.outcomes[1].body, type=m.Created).inode.size_bytes == 4


def test_a_batch_that_is_repeated_removes_no_newer_file(md):
    batch = command(m.Steps((step(m.Unlink(ROOT, TOP, b"f"), md.create(b"f").ino),)), slot=1)
    first = md.entry([(md.session, batch)])
    md.create(b"f")
    assert md.entry([(md.session, batch)]) == first
    assert names(md) == {b"f"}


def test_names_that_lead_elsewhere_are_left_alone(md):
    file, other, directory = md.create(b"f").ino, md.create(b"g").ino, md.mkdir(b"d").ino
    for late in (
        step(m.Unlink(ROOT, TOP, b"f"), other),
        step(m.Rmdir(ROOT, TOP, b"d"), file),
        step(m.Rename(ROOT, TOP, b"f", TOP, b"h"), other),
        step(m.Rename(ROOT, TOP, b"f", TOP, b"g"), file),
        step(m.Rename(ROOT, TOP, b"f", TOP, b"g"), file, replaced=directory),
        step(m.Rename(ROOT, TOP, b"f", TOP, b"h"), file, replaced=other),
    ):
        assert codes(md, late, mkdir(b"later", md.first)) == [errno.ESTALE]
    assert names(md) == {b"f", b"g", b"d"}


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_nothing_is_tried_after_a_refused_file_but_files_next_to_it_in_old_entries(md, is_upgraded):
    if not is_upgraded:
        go_back(md, 11)
    original = md.create(b"original").ino
    found = codes(
        md,
        create(b"copy", md.first, data=bytes(101)),
        create(b"other", md.first + 1),
        step(m.Unlink(ROOT, TOP, b"original"), original),
        create(b"last", md.first + 2),
    )
    assert found == ([LayoutConflict.code] if is_upgraded else [LayoutConflict.code, 0])
    assert names(md) == ({b"original"} if is_upgraded else {b"original", b"other"})


def test_a_link_is_refused_as_an_unknown_step_until_its_feature_is_on(md):
    go_back(md, 5)
    file = md.create(b"f").ino
    unknown = outcomes_in(md, step(m.SetXattr(ROOT, file, b"user.a", b""), file))
    assert outcomes_in(md, link(file, b"g")) == unknown
    assert not outcomes_in(md, link(file, b"g"), cluster_version=6)[0].code
    assert names(md) == {b"f", b"g"}


def test_a_write_is_a_step_once_its_feature_is_on_and_a_full_store_takes_it(md):
    file = md.create(b"f").ino
    md.do(m.CommitInline(file, (m.Patch(0, b"old"),)))
    go_back(md, 10)
    write = m.CommitInline(file, (m.Patch(3, b"new"),))
    assert outcomes_in(md, step(write, file)) == outcomes_in(md, step(m.ReserveInodes(1), file))
    found = outcomes_in(md, step(write, file), step(write, TOP), cluster_version=11, is_full=True)
    assert [bool(outcome.code) for outcome in found] == [False, True]
    assert md.read(lambda txn, _: txn.get(keys.inline(file)), None) == b"oldnew"


def test_a_full_store_takes_a_bounded_number_of_names_for_a_file(md):
    file = md.create(b"f").ino
    found = outcomes_in(md, *(link(file, b"%d" % number) for number in range(STEP_LINKS_MAX)), is_full=True)
    assert [outcome.code for outcome in found] == [0] * (STEP_LINKS_MAX - 1) + [errno.ENOSPC]


def test_a_full_store_takes_only_the_second_name_of_a_reserved_number_in_old_entries(md):
    go_back(md, 13)
    other = md.create(b"other").ino
    found = outcomes_in(md, create(b"f", md.first), link(md.first, b"g"), link(md.first, b"h"), is_full=True)
    assert [outcome.code for outcome in found] == [0, 0, errno.ENOSPC]
    assert outcomes_in(md, link(other, b"h"), is_full=True)[0].code == errno.ENOSPC
    assert codes(md, link(md.first, b"h"), link(other, b"i")) == [0, 0]


def test_permissions_are_checked_as_for_the_operation_itself(md):
    assert codes(md, step(m.Mkdir(ALICE, TOP, b"d", 0o755), md.first)) == [errno.EACCES]


@pytest.mark.parametrize(("ahead_ns", "kept_ns"), [(-5, -5), (5, 0), (-(1 << 62), -EARLIER_NS_MAX), (1 << 62, 0)])
def test_the_time_is_that_of_the_mount_within_bounds(md, ahead_ns, kept_ns):
    md.now_ns += 2 * EARLIER_NS_MAX
    now_ns = md.now_ns + SECOND_NS
    assert codes(md, mkdir(b"d", md.first, at_ns=now_ns + ahead_ns)) == [0]
    assert md.read(reads.getattr_, m.GetAttr(md.first)).inode.ctime_ns == now_ns + kept_ns


def test_what_is_no_step_is_refused(md):
    file, other = md.create(b"f").ino, md.create(b"g").ino
    before = {key: value for key, value in contents(md.store).items() if key[:1] in b"DEI"}
    for wrong in (
        mkdir(b"d", 0),
        mkdir(b"d", md.first + 1_000),
        step(m.Symlink(ROOT, TOP, b"s", b"f"), md.first - 1),
        step(m.Create(ROOT, TOP, b"h", 0o644, True), md.first),
        step(m.SetAttr(ROOT, file, size_bytes=0), file),
        step(m.SetAttr(ROOT, file, mode=0), other),
        step(m.Rename(ROOT, TOP, b"f", TOP, b"g", m.RenameFlags.EXCHANGE), file, other),
        step(m.Link(ROOT, file, TOP, b"h"), other),
        step(m.SetXattr(ROOT, file, b"trusted.a", b""), file),
        step(m.SetXattr(ROOT, file, b"user.a", b"", flags=1), file),
        step(m.SetXattr(ROOT, file, b"user.a", b""), other),
        step(m.RemoveXattr(ROOT, file, b"user.a"), file),
        step(m.Steps(()), file),
        m.Step(m.Op.MKDIR, msgspec.Raw(b"\xc0"), md.first),
    ):
        assert codes(md, wrong) == [BadMessage.code], wrong
    assert codes(md, mkdir(b"d", md.first), mkdir(b"e", md.first)) == [0, errno.EEXIST]
    assert codes(md, step(m.Rmdir(ROOT, TOP, b"d"), md.first)) == [0]
    assert names(md) == {b"f", b"g"}
    assert all(contents(md.store)[key] == value for key, value in before.items() if key[:1] != b"I")
    with pytest.raises(BadMessage):
        md.do(m.Steps((mkdir(b"d", md.first + 1),) * (m.STEPS_TOGETHER_MAX + 1)))


def test_the_outcome_stays_small_whatever_files_inherit(md):
    entries = [
        (1, 7, 0xFFFF_FFFF),
        *((2, 7, uid) for uid in range(500)),
        *((tag, 7, 0xFFFF_FFFF) for tag in (4, 16, 32)),
    ]
    acl = (2).to_bytes(4, "little") + b"".join(
        tag.to_bytes(2, "little") + bits.to_bytes(2, "little") + who.to_bytes(4, "little") for tag, bits, who in entries
    )
    md.do(m.SetXattr(ROOT, TOP, b"system.posix_acl_default", acl))
    reply = md.do(m.Steps(tuple(create(b"%d" % n, md.first + n) for n in range(m.STEPS_TOGETHER_MAX))))
    assert 0 < len(reply.outcomes) == len(names(md)) < m.STEPS_TOGETHER_MAX
    assert len(msgspec.msgpack.encode(reply)) < OUTCOME_BYTES_MAX


@pytest.mark.parametrize("seed", range(3))
def test_random_steps_damage_nothing_and_change_only_what_is_recalled(md, seed):
    chance = random.Random(seed)
    inos = [TOP, TOP, TOP, *range(md.first, md.first + 5)]
    odd = [-1, 0, 1 << 63, (1 << 64) - 1]

    def ino():
        return chance.choice(odd if chance.random() < 0.05 else inos)

    def name():
        return chance.choice((b"", b"..", b"x" * 256) if chance.random() < 0.05 else (b"a", b"b"))

    def one():
        number = ino()
        request = chance.choice(
            (
                m.Mkdir(ROOT, ino(), name(), 0o755),
                m.Symlink(ROOT, ino(), name(), name()),
                m.Create(ROOT, ino(), name(), 0o644, True, ino=number, data=name()),
                m.Link(ROOT, number, ino(), name()),
                m.Unlink(ROOT, ino(), name()),
                m.Rmdir(ROOT, ino(), name()),
                m.Rename(ROOT, ino(), name(), ino(), name()),
                m.SetAttr(ROOT, number, mtime_ns=ino()),
            )
        )
        return step(request, number, chance.choice((0, ino())), chance.choice((None, ino())))

    applied = 0
    for _ in range(600):
        request = m.Steps((one(), one()))
        touched = md.read(touched_by, [command(request)])
        before = contents(md.store)
        applied += codes(md, *request.steps).count(0)
        changed = {key for key, value in contents(md.store).items() if key[:1] == b"I" and before.get(key) != value}
        assert {int.from_bytes(key[1:]) for key in changed} <= touched.inodes
    assert applied > 20


def test_late_steps_do_not_set_back_the_times_of_their_directory(md):
    assert codes(md, create(b"old", md.first)) == [0]
    at_ns = md.now_ns
    md.now_ns += SECOND_NS
    md.do(m.Mkdir(ROOT, TOP, b"of another client", 0o755))
    before = md.read(reads.getattr_, m.GetAttr(TOP)).inode
    for late in (
        mkdir(b"late", md.first + 1, at_ns=at_ns),
        step(m.Rename(ROOT, TOP, b"old", TOP, b"new", 0), md.first, at_ns=at_ns),
        step(m.Unlink(ROOT, TOP, b"new"), md.first, at_ns=at_ns),
    ):
        assert codes(md, late) == [0]
        after = md.read(reads.getattr_, m.GetAttr(TOP)).inode
        assert (after.mtime_ns, after.ctime_ns) == (before.mtime_ns, before.ctime_ns)
