"""Quotas with ample room: changes take the same routes as without a quota, and limits hold."""

import os
from collections import Counter
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.limits import CLOSED_BYTES_MAX, MIB
from shoalfs.base.method import Nothing
from shoalfs.fs.meta.step_records import Inherited, RecordedStep
from shoalfs.fs.pending.queue.change_queue import step_of
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.mds import messages as m
from shoalfs.mds.leader import quota_leases
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.model import quota
from shoalfs.mds.store.replay import rules_of
from unit.fs.meta.test_metadata_cache import leased
from unit.fs.pending import test_quota_leases
from unit.fs.pending.test_quota_leases import ALICE, OF_ALICE, USERS, directory
from unit.fs.pending.test_write_leases import counted

cluster = test_quota_leases.cluster

BOB = m.Credentials(1001, 1001, is_checked=True)
OF_BOB = m.Account(m.AccountKind.USER, BOB.uid)
GROUPS = m.Account(m.AccountKind.GROUP, m.DEFAULT_ID)
AMPLE = m.Limits(1 << 42, 10**7)
COUNT = 20


@pytest.fixture(autouse=True)
def _lasting(monkeypatch):
    """No count depends on the speed of the machine."""
    monkeypatch.setattr("shoalfs.fs.data.account_credits._CREDIT_S", 600)
    monkeypatch.setattr("shoalfs.fs.pending.ownership.entry_leases._HELD_S", 600)


async def begin(client, parent, name, size_bytes, who=ALICE):
    """Write a file, and leave it open: its inode and its handle."""
    inode, handle, _ = await client.vfs.create(who, parent, name, 0o644, os.O_WRONLY | os.O_CREAT)
    await client.vfs.files.write(handle, 0, bytes(size_bytes))
    return inode.ino, handle


async def write(client, parent, name, size_bytes, who=ALICE):
    inode, handle, _ = await client.vfs.create(who, parent, name, 0o644, os.O_WRONLY | os.O_CREAT)
    try:
        await client.vfs.files.write(handle, 0, bytes(size_bytes))
    finally:
        await client.close(handle)
    return inode.ino


async def two_directories(client, stem=b""):
    await leased(client)
    made = await directory(client, stem + b"a"), await directory(client, stem + b"b")
    for ino in made:
        await client.own(ino)
    return made


async def entries(cluster, client):
    """How many the log has, once the client has committed everything."""
    await client.commits.commit_queue()
    return dict((await cluster.leader.call(m.STATUS, Nothing())).body.counters)["entries"]


async def chown(client, ino, **owner):
    await client.vfs.attributes.setattr(m.SetAttr(ROOT, ino, **owner))


# --- the ways of saving a file in ``a`` or ``b`` ---


async def plain(one, a, b, name, size_bytes):
    await write(one, a, name, size_bytes)


async def again(one, a, name, size_bytes, flags):
    handle, _ = await one.vfs.files.open(ALICE, (await one.vfs.lookup(ALICE, a, name)).ino, os.O_WRONLY | flags)
    await one.vfs.files.write(handle, 0, bytes(size_bytes))
    await one.close(handle)


async def overwritten(one, a, b, name, size_bytes):
    await again(one, a, b"old" + name, size_bytes, os.O_TRUNC)


async def overwritten_again(one, a, b, name, size_bytes):
    await again(one, a, b"old0", size_bytes, os.O_TRUNC)


async def appended(one, a, b, name, size_bytes):
    await again(one, a, b"old0", size_bytes, os.O_APPEND)


async def allocated(one, a, b, name, size_bytes):
    _, handle, _ = await one.vfs.create(ALICE, a, name, 0o644, os.O_WRONLY | os.O_CREAT)
    local_bytes = min(size_bytes, CLOSED_BYTES_MAX)  # the leader reserves larger ranges
    assert await one.pending.sizes.allocate(one.handles.file(handle), local_bytes, keeps_size=False)
    await one.vfs.files.write(handle, 0, bytes(size_bytes))
    await one.close(handle)


async def renamed(one, a, b, name, size_bytes):
    await write(one, a, b"draft", size_bytes)
    await one.vfs.rename(ALICE, a, b"draft", a, name, 0)


async def moved(one, a, b, name, size_bytes):
    await write(one, b, b"draft" + name, size_bytes)
    await one.vfs.rename(ALICE, b, b"draft" + name, a, name, 0)


async def moved_to_a_new_tree(one, a, b, name, size_bytes):
    for _ in range(2):
        a = (await one.vfs.mkdir(ALICE, a, name, 0o755)).ino
    await moved(one, a, b, name, size_bytes)


async def linked(one, a, b, name, size_bytes):
    await one.vfs.link(ALICE, await write(one, b, name, size_bytes), a, name)
    await one.vfs.unlink(ALICE, b, name)


async def under_a_lock_file(one, a, b, name, size_bytes):
    lock, handle, _ = await one.vfs.create(ALICE, a, name + b".lock", 0o644, os.O_WRONLY | os.O_CREAT)
    locks = FileLocks(one.session.locks, one.vfs.files)
    await locks.set(handle, m.Lock(lock.ino, True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 0), wait=False)
    await write(one, a, name, size_bytes)
    await one.vfs.unlink(ALICE, a, name + b".lock")
    await one.vfs.files.flush(handle)
    await locks.released(lock.ino, handle, 1)
    await one.vfs.files.release(handle)


async def removed_while_open(one, a, b, name, size_bytes):
    _, handle = await begin(one, a, name, size_bytes)
    await one.vfs.unlink(ALICE, a, name)
    await one.close(handle)


async def given_away(one, a, b, name, size_bytes):
    ino = await write(one, a, name, size_bytes)
    await chown(one, ino, uid=BOB.uid)
    await chown(one, ino, gid=BOB.gid)


async def copied_with_attributes(one, a, b, name, size_bytes):
    made = (await one.vfs.mkdir(ROOT, a, name, 0o700)).ino
    ino, handle = await begin(one, made, name, size_bytes, ROOT)
    await chown(one, ino, uid=BOB.uid, gid=BOB.gid, mtime_ns=10**18)
    await one.close(handle)
    await chown(one, made, uid=BOB.uid, gid=BOB.gid, mode=0o755)


WAYS = [
    plain, overwritten, overwritten_again, appended, allocated, renamed, moved, moved_to_a_new_tree, linked,
    under_a_lock_file, removed_while_open, given_away, copied_with_attributes,
]  # fmt: skip


async def cost(cluster, way, size_bytes, stem):
    """The requests and the log entries for COUNT files."""
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one, stem)
        for number in range(COUNT if way is overwritten else 1):
            await write(one, a, b"old%d" % number, 10)
        before, sent = await entries(cluster, one), counted(one)
        for number in range(COUNT):
            await way(one, a, b, b"%d" % number, size_bytes)
        made = await entries(cluster, one) - before
        assert not one.pending.losses
        return Counter(what for what in sent if what not in ("mds.renew", "mds.release")), made


@pytest.fixture
def patient(monkeypatch):
    """As in `tests/harness/daemons/patient_mount.py`: no timer sends a batch, or ends a lease. Nor does the leader reap
    removed files, which adds a log entry in each of its passes."""
    monkeypatch.setattr("shoalfs.mds.leader.background_plan.BackgroundPlan.reap_orphans", lambda _: iter(()))
    for timer in (
        "pending.queue.queue_sender._PAUSE_S",
        "pending.queue.queue_sender._OPEN_S",
        "pending.closing.closed_files._PAUSE_S",
        "pending.ownership.claimed_names._HELD_S",
        "pending.ownership.directory_leases._WITHIN_S",
        "pending.ownership.directory_leases._IDLE_S",
        "data.writeback._PERIOD_S",
    ):
        monkeypatch.setattr(f"shoalfs.fs.{timer}", 600)


async def compare(cluster, way, size_bytes, uncounted=""):
    free, free_entries = await cost(cluster, way, size_bytes, b"free ")
    for account in (USERS, GROUPS, b"/"):
        await cluster.quotas.set(account, AMPLE)
    limited, limited_entries = await cost(cluster, way, size_bytes, b"limited ")
    assert limited.pop("mds.get_credits", 0) <= 3, "one for each owner"
    del limited[uncounted]
    assert (limited - free).total() < COUNT / 2, (free, limited)
    assert limited_entries - free_entries < COUNT / 2


@pytest.mark.in_ci("plain-*", "*-100")
@pytest.mark.parametrize("size_bytes", [100, pytest.param(MIB + 1, marks=pytest.mark.long)])
@pytest.mark.parametrize("way", WAYS)
async def test_ample_quotas_add_no_request_and_no_log_entry_for_each_file(patient, cluster, way, size_bytes):
    await compare(cluster, way, size_bytes)


@pytest.mark.in_ci("*-100", "plain-*")
@pytest.mark.long
@pytest.mark.parametrize("size_bytes", [100, MIB + 1])
@pytest.mark.parametrize("way", [plain, appended, renamed, under_a_lock_file])
async def test_ample_quotas_add_no_request_beside_a_second_writer(patient, cluster, way, size_bytes):
    async with cluster.client(ordered_close=True) as two:
        await leased(two)

        async def in_turns(one, a, b, name, size_bytes):
            await write(two, a, b"other " + name, 100)
            await way(one, a, b, name, size_bytes)

        # Whether the other writer's names end this mount's cached ones depends on their pace, with or without a quota.
        await compare(cluster, in_turns, size_bytes, uncounted="mds.lookup")


async def test_full_quotas_of_others_do_not_end_the_steps(cluster):
    async with cluster.client() as one:
        await directory(one, b"full")
    for account in (OF_BOB, b"/full"):
        await cluster.quotas.set(account, m.Limits(0, 0))
    sent, _ = await cost(cluster, moved_to_a_new_tree, 100, b"")
    assert m.Op.RENAME not in sent
    assert sent["mds.get_credits"] < COUNT / 2, "new directories use the credit of their parent"


# --- limits ---


def shrink_overdraft(monkeypatch, size_bytes):
    """The leader refuses more, as in cluster version 15. Nor does setting a quota wait for any mount."""
    bound = quota._is_within_bound
    monkeypatch.setattr(
        quota, "_is_within_bound", lambda txn, context, one: bound(txn, replace(context, rules=rules_of(15)), one)
    )
    for module in ("fs.data.account_credits", "mds.leader.quota_leases", "mds.model.quota"):
        monkeypatch.setattr(f"shoalfs.{module}.LARGE_CREDIT_BYTES_MAX", size_bytes)
    monkeypatch.setattr("shoalfs.mds.model.quota.OVERDRAFT_WITH_CREDIT_BYTES", 0)
    monkeypatch.setattr(quota_leases, "_RECALLS_S", 0)


def hold(client, held):
    """The client's requests with this method wait for the event that is returned."""
    call, released = client.session._leader.call, trio.Event()

    async def late(method, *rest):
        if method is held:
            await released.wait()
        return await call(method, *rest)

    client.session._leader.call = late
    return released


async def returns(call, *arguments):
    """Whether the call returns although commits are held."""
    with trio.move_on_after(0.3) as waiting:
        await call(*arguments)
    return not waiting.cancelled_caught


async def test_credits_end_when_a_quota_is_lowered(cluster):
    await cluster.quotas.set(USERS, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        a, _ = await two_directories(one)
        await write(one, a, b"fits", 2 * MIB)
        await cluster.quotas.set(USERS, m.Limits(3 * MIB))
        with pytest.raises(PosixError, match="quota on the size"):
            await write(one, a, b"too much", 2 * MIB)
    assert (await cluster.quotas.get(OF_ALICE)).usage.size_bytes == 2 * MIB


@pytest.mark.parametrize("call", ["write", "write after chown", "write after rename", "chown", "rename", "link"])
async def test_credit_of_one_account_is_of_no_use_in_another(cluster, monkeypatch, call):
    monkeypatch.setattr(quota_leases, "TIGHT_BYTES", 0)
    await cluster.quotas.set(USERS, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one)
        for account in (OF_BOB, b"/a"):
            await cluster.quotas.set(account, m.Limits(5 * MIB))
        await one.own(a)
        await one.own(b)
        await write(one, b, b"earns the credits", 2 * MIB, ROOT)
        ino, handle = await begin(one, b, b"f", 10 if "write" in call else 6 * MIB, ROOT)
        if call == "write":
            await one.close(handle)
            _, handle = await begin(one, a, b"g", 10)
        elif "after" in call:
            await one.vfs.files.fsync(handle)
            await one.vfs.files.write(handle, 0, b"with a credit")
            await one.vfs.files.fsync(handle)
            await (chown(one, ino, uid=BOB.uid) if "chown" in call else one.vfs.rename(ROOT, b, b"f", a, b"f", 0))
        elif call != "chown":  # that is of a file which is still pending
            await one.close(handle)
        refused = {
            "chown": lambda: chown(one, ino, uid=BOB.uid),
            "rename": lambda: one.vfs.rename(ROOT, b, b"f", a, b"f", 0),
            "link": lambda: one.vfs.link(ROOT, ino, a, b"f"),
        }.get(call, lambda: one.vfs.files.write(handle, 0, bytes(6 * MIB)))
        with pytest.raises(PosixError, match="cannot cross" if call == "link" else "quota on the size"):
            await refused()
        assert not one.pending.losses


@pytest.mark.parametrize("limit", ["size", "files"])
@pytest.mark.parametrize("call", ["rename", "chown"])
async def test_moves_of_one_mount_end_exactly_at_the_limit(cluster, monkeypatch, call, limit):
    monkeypatch.setattr(quota_leases, "TIGHT_BYTES", 0)
    monkeypatch.setattr(quota_leases, "TIGHT_FILES", 0)
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one)
        account = b"/b" if call == "rename" else OF_BOB
        had = (await cluster.quotas.get(account)).usage.files
        await cluster.quotas.set(account, m.Limits(40_000) if limit == "size" else m.Limits(files=had + 40))
        await one.own(a)
        inos = [await write(one, a, b"%d" % number, 1_000) for number in range(41)]
        await one.commits.commit_queue()
        steps = one.pending.counts.steps_made

        def move(number):
            name = b"%d" % number
            return one.vfs.rename(ROOT, a, name, b, name, 0) if call == "rename" else chown(one, inos[number], uid=1001)

        for number in range(40):
            await move(number)
        assert one.pending.counts.steps_made > steps
        with pytest.raises(PosixError, match=f"quota on the {limit}"):
            await move(40)
    status = await cluster.quotas.get(account)
    assert (status.usage.size_bytes, status.quota.overdraft_bytes, status.quota.overdraft_files) == (40_000, 0, 0)


@pytest.mark.parametrize("before", ["no quota", "ample", "ample, and a new leader"])
async def test_moves_that_have_returned_are_kept_when_a_quota_without_room_is_set(cluster, monkeypatch, before):
    """All files together are larger than the overdraft."""
    shrink_overdraft(monkeypatch, 5_000)
    if before != "no quota":
        await cluster.quotas.set(USERS, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one)
        for number in range(COUNT):
            await write(one, a, b"%d" % number, 1_000)
        await one.commits.commit_queue()
        is_set, returned = hold(one, m.MUTATE), []
        with trio.move_on_after(0.3):
            for number in range(COUNT):
                await one.vfs.rename(ROOT, a, b"%d" % number, b, b"%d" % number, 0)
                returned.append(b"%d" % number)
        await cluster.quotas.set(m.Account(m.AccountKind.DIRECTORY, b), m.Limits(0))
        if "leader" in before:
            await cluster.stop_mds()
            await cluster.start_mds()
        is_set.set()
        with trio.fail_after(10):
            await one.commits.commit_queue()
        assert not one.pending.losses
        assert len(returned) == 5
    async with cluster.client() as other:
        assert [await other.read_file(name, b) for name in returned] == [bytes(1_000)] * 5


async def test_writes_after_uncommitted_moves_stay_within_what_a_first_quota_accepts(cluster, monkeypatch):
    shrink_overdraft(monkeypatch, 5 * MIB)
    async with cluster.client(ordered_close=True) as one:
        a, b = await two_directories(one)
        await write(one, a, b"moved", 3 * MIB)
        _, handle = await begin(one, b, b"written", 0)
        await one.vfs.files.fsync(handle)
        released = hold(one, m.MUTATE)
        assert await returns(one.vfs.rename, ROOT, a, b"moved", b, b"moved", 0)
        assert await returns(one.vfs.files.write, handle, 0, bytes(MIB))
        has_returned = await returns(one.vfs.files.write, handle, MIB, bytes(2 * MIB))
        released.set()
        assert not has_returned
        await one.commits.commit_queue()
        assert await one.pending.credits.borrow(one.handles.file(handle).file, 9 * MIB, 6 * MIB)


async def test_moves_of_a_predecessor_count_until_their_commit(cluster, monkeypatch):
    shrink_overdraft(monkeypatch, 5_000)
    async with cluster.client(ordered_close=True) as one:
        a, _ = await two_directories(one)
        first, second = [await write(one, a, name, 3_000) for name in (b"first", b"second")]
        await one.commits.commit_queue()
        moved = replace(await one.metadata.getattr(first), uid=BOB.uid)
        step = step_of(m.Op.SETATTR, m.SetAttr(ROOT, first, uid=BOB.uid), first, moved.ctime_ns)
        released = hold(one, m.MUTATE)
        one.pending.inherit(Inherited([RecordedStep(step, (moved,))], one.pending._sender.batches, (), (), ()))
        has_returned = await returns(partial(chown, uid=BOB.uid), one, second)
        released.set()
        assert not has_returned


async def test_chown_of_large_file_is_refused_although_the_mount_has_not_heard_of_the_first_quota(cluster, monkeypatch):
    """Setting it recalls no lease of an open file."""
    monkeypatch.setattr("shoalfs.fs.pending.ownership.credits.Credits.quota_set", lambda _: None)
    async with cluster.client(ordered_close=True) as one:
        a, _ = await two_directories(one)
        ino, handle = await begin(one, a, b"f", 2 * MIB)
        await one.vfs.files.fsync(handle)
        released = hold(one, m.RENEW)
        await cluster.quotas.set(OF_BOB, m.Limits(0))
        assert one.metadata.has_write_lease(ino)
        assert not one.session.room.has_quotas
        with pytest.raises(PosixError, match="quota on the size"):
            await chown(one, ino, uid=BOB.uid)
        released.set()


@pytest.mark.parametrize("call", ["rename", "write after unlink", "write after replacing", "link after unlink"])
async def test_file_with_several_names_needs_a_credit_of_where_it_will_count(cluster, monkeypatch, call):
    """Directories have rising numbers, and the file counts in the first one that has a name for it. Its names may be
    older than the quota, so here they cross its border."""
    monkeypatch.setattr(quota_leases, "TIGHT_BYTES", 0)
    monkeypatch.setattr("shoalfs.mds.model.links.quota_tree", lambda *_: 0)
    async with cluster.client(ordered_close=True) as one:
        (a, b), (c, d) = await two_directories(one), await two_directories(one, b"later ")
        await cluster.quotas.set(b"/b", m.Limits(1_000))
        for ino in (a, b, c, d):
            await one.own(ino)
        await write(one, a, b"other", 10)
        ino, handle = await begin(one, a, b"f", 10 if "write" in call else 2_000)
        await one.vfs.files.fsync(handle)
        await one.vfs.link(ROOT, ino, c if call == "link after unlink" else b, b"f")
        await one.commits.commit_queue()
        if "write" in call:
            await one.close(handle)
            handle, _ = await one.vfs.files.open(ALICE, ino, os.O_WRONLY)
        if "unlink" in call:
            await one.vfs.unlink(ROOT, a, b"f")
        elif "replacing" in call:
            await one.vfs.rename(ROOT, a, b"other", a, b"f", 0)
        assert call == "rename" or ino in one.pending._queue
        refused = {
            "rename": lambda: one.vfs.rename(ROOT, a, b"f", d, b"f", 0),
            "link after unlink": lambda: one.vfs.link(ROOT, ino, b, b"f"),
        }.get(call, lambda: one.vfs.files.write(handle, 0, bytes(2_000)))
        with pytest.raises(PosixError, match="quota on the size"):
            await refused()


async def test_full_quota_refuses_a_write_under_a_lease_that_was_kept_and_takes_a_removed_file(cluster):
    await cluster.quotas.set(USERS, AMPLE)
    async with cluster.client(ordered_close=True) as one:
        a, _ = await two_directories(one)
        await write(one, a, b"f", 100)
        await again(one, a, b"f", 100, os.O_TRUNC)
        _, removed = await begin(one, a, b"removed", 0)
        await one.vfs.unlink(ALICE, a, b"removed")
        await one.vfs.files.write(removed, 0, bytes(200_000))
        await cluster.quotas.set(OF_ALICE, m.Limits(100))
        await one.vfs.files.fsync(removed)
        with pytest.raises(PosixError, match="quota on the size"):
            await again(one, a, b"f", 100, os.O_APPEND)
        assert not one.pending.losses


async def test_files_that_are_removed_before_their_commit_do_not_pass_a_full_quota(cluster):
    """The leader ends the lease of a directory only for new files that have a name."""
    await cluster.quotas.set(OF_ALICE, m.Limits(1_000))
    async with cluster.client(ordered_close=True) as one:
        a, _ = await two_directories(one)

        async def hoard():
            for number in range(COUNT):
                _, handle = await begin(one, a, b"%d" % number, 600)
                await one.vfs.unlink(ALICE, a, b"%d" % number)
                await one.vfs.files.fsync(handle)

        with pytest.raises(PosixError, match="quota on the size"):
            await hoard()


async def test_credits_of_a_restricted_client_show_nothing_of_other_accounts(cluster):
    async with cluster.client() as one:
        a, _ = await two_directories(one)
        request = m.GetCredits(a, None, is_restricted=True)
        free = (await one.session.read(m.GET_CREDITS, request)).body
        assert free.user == free.group == free.directory == free.everywhere != m.Credit()
        for account in (OF_BOB, b"/b"):
            await cluster.quotas.set(account, m.Limits(1 << 30))
        assert (await one.session.read(m.GET_CREDITS, request)).body == replace(
            free, user=m.Credit(), everywhere=m.Credit()
        )
