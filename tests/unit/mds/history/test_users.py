"""Users' snapshots in the state machine: who gets one, and what they can hold against a quota."""

import errno
from contextlib import suppress
from functools import partial
from itertools import count

import pytest
import trio

from harness.in_process.clients import administer
from harness.in_process.metadata import ALICE, BOB, ROOT, Metadata
from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import NotAllowed, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.leader import history_service
from shoalfs.mds.model.history.coverage import all_snapshots
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import history
from shoalfs.mds.store import keys, records
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

LIMIT = 1_000


class Homes(Metadata):
    def __init__(self):
        super().__init__()
        self.add_targets()
        self.shared = self.mkdir(b"shared", mode=0o777).ino
        self.do(m.SetAttr(ROOT, self.shared, mode=0o777))
        self.home = {who: self.mkdir(b"%d" % who.uid, parent=self.shared, who=who).ino for who in (ALICE, BOB)}
        self._names = count()

    def take(self, who=ALICE, root=None, name=None):
        name, root = name or f"s{next(self._names)}", root or self.home[who]
        made = self.do(m.CreateSnapshot(name, root, b"/", b"one token", owner=who.uid), session=0)
        return self.do(m.ConfirmSnapshot(made.generation), session=0)

    def remove(self, snapshot):
        self.do(m.RemoveSnapshot(snapshot.generation), session=0)

    def limit(self, kind, number, **limits):
        self.do(m.SetQuota(m.Account(kind, number), m.Limits(**limits or {"size_bytes": LIMIT})), session=0)

    def fill(self, directory, size_bytes, who=ALICE):
        self.write(ino := self.create(b"f", parent=directory, who=who).ino, 0, size_bytes)
        return ino

    def charged(self):
        listing = self.read(
            lambda txn, asked: history.of_user(txn, self.machine.history, asked), m.UserRequest(ALICE, 1)
        )
        return [sum(charge.size_bytes for charge in one.charges) for one in listing.snapshots]


@pytest.fixture
def md():
    return Homes()


def fails(number):
    return pytest.raises(PosixError, check=lambda error: error.errno == number)


def test_owners_take_a_few_under_any_name(md):
    md.do(m.CreateSnapshot("same", ROOT_INODE, b"/"), session=0)
    assert [md.take(who, name="same").name for who in (ALICE, BOB)] == ["same~1000", "same~1001"]
    with fails(errno.EPERM):
        md.take(BOB, md.home[ALICE])
    with fails(errno.EINVAL):
        md.take(name="same~1001")
    *_, last = (md.take() for _ in range(3))
    with fails(errno.EMLINK):
        md.take()
    md.remove(last)
    md.take()


def test_repeated_request_gets_the_last_place(md):
    md.do(m.UserRules(1), session=0)
    md.do(m.CreateSnapshot("s", md.home[ALICE], b"/", b"one token", owner=ALICE.uid), session=0)
    assert md.take(name="s") == md.take(name="s")


def test_loop_waits_for_the_sweep(md):
    for _ in range(8):
        md.remove(last := md.take())
    with fails(errno.EBUSY):
        md.take()
    assert md.do(m.SweepSnapshot(last.generation), session=0).done
    md.take()


@pytest.mark.long
async def test_sweep_spares_the_young_snapshots_of_users(tmp_path, monkeypatch):
    async def until_removing(count):
        while (await network.call(MDS, m.STATUS, m.GetStatus())).body.snapshots.removing > count:
            await trio.sleep(0.05)

    monkeypatch.setattr(history_service, "_USERS_PAUSE_NS", 1 << 62)
    async with world(tmp_path) as cluster, open_network(cluster.carriers, Hello(role=m.ADMIN, name="test")) as network:
        await administer(cluster, m.Op.SET_USER_SNAPSHOTS, m.UserRules(1))
        ask = partial(network.call, MDS, m.OWN_SNAPSHOTS)
        for _ in range(2):
            await ask(m.UserRequest(ROOT, ROOT_INODE, "s", ("s",)))
        later = (await network.call(MDS, m.TAKE_SNAPSHOT, m.CreateSnapshot("later", ROOT_INODE, b"/"))).body
        await ask(m.UserRequest(ROOT, ROOT_INODE, remove=("s",)))
        await administer(cluster, m.Op.REMOVE_SNAPSHOT, m.RemoveSnapshot(later.generation))
        await until_removing(2)
        with fails(errno.EBUSY):
            await ask(m.UserRequest(ROOT, ROOT_INODE, "s"))
        monkeypatch.setattr(history_service, "_USERS_PAUSE_NS", 0)
        await until_removing(0)
        await ask(m.UserRequest(ROOT, ROOT_INODE, "s"))


def test_users_and_operators_do_not_use_up_each_others_snapshots(md, monkeypatch):
    monkeypatch.setattr(m, "SNAPSHOTS_MAX", 2)
    monkeypatch.setattr(m, "USER_SNAPSHOTS_MAX", 3)
    md.take(), md.take()
    for name, mirror in (("a", ""), ("b", "far")):
        md.do(m.CreateSnapshot(name, ROOT_INODE, b"/", mirror=mirror), session=0)
    md.take()
    with fails(errno.EMLINK):
        md.take(BOB)


def test_operator_turns_it_off(md):
    def may_take():
        return md.read(lambda txn, ino: history.protection(txn, md.machine.history, ino), md.shared).may_take

    assert may_take()
    md.do(m.UserRules(0), session=0)
    assert not may_take()
    with fails(errno.EPERM):
        md.take()
    with fails(errno.EINVAL):
        md.do(m.UserRules(1, 0), session=0)


@pytest.mark.parametrize("how", ["unlink", "overwrite", "truncate", "move away"])
@pytest.mark.parametrize("account", ["user", "default", "group", "above", "below"])
def test_loop_holds_a_quota_at_most_once(md, account, how):
    """Also with the trash on, and while the operator's later snapshots have the kept rows."""
    md.do(m.UserRules(64), session=0)
    md.do(m.Upkeep(trash_retention_ms=1 << 30), session=0)
    data, away = (md.mkdir(name, parent=md.home[ALICE], who=ALICE).ino for name in (b"data", b"away"))
    kinds = m.AccountKind
    md.limit(
        *{
            "user": (kinds.USER, ALICE.uid),
            "default": (kinds.USER, m.DEFAULT_ID),
            "group": (kinds.GROUP, ALICE.gid),
            "above": (kinds.DIRECTORY, md.shared),
            "below": (kinds.DIRECTORY, data),
        }[account]
    )
    if (account, how) == ("below", "move away"):
        md.limit(kinds.DIRECTORY, away)  # without one she could keep any amount there
    ino, taken = md.fill(data, 300), 0
    for number in range(10):
        with suppress(PosixError):
            md.take()
            taken += 1
        md.do(m.CreateSnapshot(f"hourly{number}", ROOT_INODE, b"/"), session=0)
        if how == "truncate":
            md.do(m.SetAttr(ALICE, ino, size_bytes=0))
        if how == "move away":
            md.do(m.Rename(ALICE, data, b"f", away, b"f"))
        if how in ("unlink", "move away"):
            md.do(m.Unlink(ALICE, data if how == "unlink" else away, b"f"))
            ino = md.fill(data, 300)
        else:
            md.write(ino, 0, 300)
    assert taken == 3 + ((account, how) == ("below", "move away"))


def test_directory_that_is_moved_out_of_its_quota_is_still_charged_there(md):
    md.limit(m.AccountKind.DIRECTORY, md.home[ALICE])
    md.fill(first := md.mkdir(b"d", parent=md.home[ALICE], who=ALICE).ino, 900)
    md.take(root=first)
    md.do(m.Rename(ALICE, md.home[ALICE], b"d", md.shared, b"d"))
    md.do(m.Unlink(ALICE, first, b"f"))
    md.fill(md.home[ALICE], 900)
    with fails(errno.EDQUOT):
        md.take()


def test_users_of_one_directory_share_its_quota(md):
    md.limit(m.AccountKind.DIRECTORY, md.shared)
    md.fill(md.home[ALICE], 900)
    first = md.take()
    md.do(m.Unlink(ALICE, md.home[ALICE], b"f"))
    md.fill(md.home[BOB], 900, BOB)
    with fails(errno.EDQUOT):
        md.take(BOB)
    md.remove(first)
    md.take(BOB)


def test_quota_on_files_holds_too(md):
    md.limit(m.AccountKind.USER, ALICE.uid, files=2)
    md.fill(md.home[ALICE], 1)
    md.take()
    md.do(m.Unlink(ALICE, md.home[ALICE], b"f"))
    md.fill(md.home[ALICE], 1)
    with fails(errno.EDQUOT):
        md.take()


def test_unchanged_and_appended_data_is_not_charged(md):
    md.limit(m.AccountKind.USER, ALICE.uid)
    ino = md.fill(md.home[ALICE], 900)
    for _ in range(3):
        md.take()
        md.write(ino, 0, 10, append=True)
    assert md.charged() == [0, 0, 0]
    md.do(m.Unlink(ALICE, md.home[ALICE], b"f"))
    md.do(m.Reap(ino), session=0)
    assert md.charged() == [900, 910, 920]


def test_files_of_others_count_as_the_owners(md):
    md.limit(m.AccountKind.USER, ALICE.uid)
    ino = md.fill(md.home[ALICE], 600, ROOT)
    md.take()
    md.write(ino, 0, 600)
    with fails(errno.EDQUOT):
        md.take()


@pytest.mark.parametrize("what", ["attributes", "links", "extents"])
def test_rows_that_come_and_go_are_not_kept(md, what):
    home = md.home[ALICE]
    ino = md.fill(home, 1)
    md.do(m.SetAttr(ALICE, ino, size_bytes=LIMIT))
    md.take()
    counts = []
    for number in range(1, 4):
        if what == "attributes":
            md.do(m.SetXattr(ALICE, ino, b"user.%d" % number, b"x"))
            md.do(m.RemoveXattr(ALICE, ino, b"user.%d" % number))
        elif what == "links":
            md.do(m.Link(ALICE, ino, directory := md.mkdir(b"d", parent=home, who=ALICE).ino, b"f"))
            md.do(m.Unlink(ALICE, directory, b"f"))
            md.do(m.Rmdir(ALICE, home, b"d"))
        else:
            md.write(ino, 10 * number, 5)
            md.do(m.Allocate(ino, 10 * number, 5, 0x03))
        counts.append(md.read(lambda txn, table: len(list(txn.range(*keys.all_of(table)))), b"b"))
    assert counts[0] == counts[-1]


def test_older_cluster_stores_nothing_new(md):
    md.do(m.CreateSnapshot("s", md.shared, b"/"), session=0)
    assert md.read(lambda txn, key: txn.get(key), keys.snapshot(1))[0] == 0x90 + 13
    assert md.read(lambda txn, key: txn.get(key), keys.HISTORY)[0] == 0x90 + 3
    with md.store.write() as txn:
        records.FORMAT.store(txn, keys.FORMAT, records.Format(b"c" * 16, 4, 16))
    md.machine = Machine(md.store, OnDamage.REFUSE)
    with pytest.raises(NotAllowed):
        md.do(m.UserRules(0), session=0)
    md.do(m.CreateSnapshot("t", md.shared, b"/", mirror="far", owner=ALICE.uid), session=0)
    assert {(one.mirror, one.owner) for one in md.read(lambda txn, _: list(all_snapshots(txn)), None)} == {("", None)}


def test_new_snapshot_decodes_no_records_of_other_users(monkeypatch):
    md, decoded, decode = Homes(), [], records.Codec.decode
    md.limit(m.AccountKind.DIRECTORY, md.home[BOB])
    others = {keys.snapshot(md.take(ALICE).generation) for _ in range(3)}
    monkeypatch.setattr(records.Codec, "decode", lambda *given: decoded.append(given[1]) or decode(*given))
    md.remove(md.take(BOB))
    md.take(BOB)
    assert decoded
    assert others.isdisjoint(decoded)
