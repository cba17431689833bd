"""Usage and quotas in the state machine. The namespace model has them in random histories; here are the rules that it
does not know: time, the trash, promised changes, and the cost."""

import errno
import random
from contextlib import nullcontext

import msgspec
import pytest

from harness.in_process.memory_store import MemoryTxn
from harness.in_process.metadata import ALICE, ROOT, SECOND_NS, Metadata, command, contents
from shoalfs.base.errors import BadMessage, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.versions import NEWEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.check.repair_planner import plan
from shoalfs.mds.model import quota
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.query import usage as reads
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context, Quotas
from shoalfs.mds.store.replay import rules_of

OF_ALICE = m.Account(m.AccountKind.USER, ALICE.uid)
USERS = m.Account(m.AccountKind.USER, m.DEFAULT_ID)


class Limited(Metadata):
    def __init__(self):
        super().__init__()
        self.add_targets()
        self.d = self.mkdir(b"d", mode=0o777).ino

    def limit(self, which, **limits):
        self.do(m.SetQuota(account(which), m.Limits(**limits)), session=0)

    def status(self, which):
        return self.read(reads.get_usage, m.GetUsage(ROOT, account(which)))

    def used(self, which):
        return msgspec.structs.astuple(self.status(which).usage)

    def file(self, name, size_bytes, parent=None):
        ino = self.create(name, parent=parent or self.d).ino
        self.write(ino, 0, size_bytes)
        return ino

    def number(self):
        return self.do(m.ReserveInodes(1)).first_ino

    def local(self, name, data=b"", **fields):
        """A file that the session has created under a lease."""
        return self.do(m.Create(ROOT, self.d, name, 0o644, True, ino=self.number(), data=data, **fields)).inode.ino


def account(which):
    return which if isinstance(which, m.Account) else m.Account(m.AccountKind.DIRECTORY, which)


def refused():
    return pytest.raises(PosixError, check=lambda error: error.errno == errno.EDQUOT)


@pytest.fixture
def md():
    md = Limited()
    yield md
    assert md.findings() == []


@pytest.fixture
def old(monkeypatch):
    """A cluster of version 15."""
    monkeypatch.setattr("shoalfs.mds.model.store_format.NEWEST_VERSION", 15)
    md = Limited()
    assert md.machine.cluster_version == 15
    yield md
    assert md.findings() == []


def test_soft_limit_holds_after_its_grace_and_is_lifted_below_it(md):
    md.limit(md.d, soft_size_bytes=100, size_bytes=300, grace_ms=60_000)
    ino = md.file(b"f", 150)
    began_ns = md.now_ns
    md.write(ino, 150, 50)
    md.limit(md.d, soft_size_bytes=120, size_bytes=300, grace_ms=60_000)
    assert md.status(md.d).quota.size_over_ns == began_ns
    md.now_ns += 60 * SECOND_NS
    with refused():
        md.write(ino, 200, 1)
    md.write(ino, 0, 200)
    md.create(b"empty", parent=md.d)
    md.do(m.SetAttr(ROOT, ino, size_bytes=120))
    md.write(ino, 120, 180)
    assert md.status(md.d).quota.size_over_ns == md.now_ns


def test_account_beyond_its_limit_can_shrink_and_be_rearranged(md):
    sub = md.mkdir(b"sub", parent=md.d).ino
    ino = md.file(b"f", 100)
    md.limit(md.d, size_bytes=0, files=0)
    md.do(m.Rename(ROOT, md.d, b"f", sub, b"g"))
    md.do(m.Link(ROOT, ino, md.d, b"again"))
    md.write(ino, 10, 80)
    md.do(m.SetAttr(ROOT, ino, size_bytes=1 << 40))
    md.do(m.Allocate(ino, 0, 60, m.AllocateMode.PUNCH_HOLE | m.AllocateMode.KEEP_SIZE))
    assert md.used(md.d) == (40, 1, 1)


def test_extents_of_one_commit_that_overlap_count_once(md):
    md.limit(md.d, size_bytes=150)
    ino = md.create(b"f", parent=md.d).ino
    md.commit(ino, md.extent(md.chunk(), 0, 100), md.extent(md.chunk(), 50, 100), md.extent(md.chunk(), 20, 10))
    assert md.used(md.d) == (150, 1, 0)


def test_trash_does_not_count_and_a_restore_has_to_fit(md):
    md.do(m.Upkeep(trash_retention_ms=10**9), session=0)
    md.limit(md.d, size_bytes=100)
    ino = md.file(b"f", 70)
    md.do(m.Unlink(ROOT, md.d, b"f"))
    assert md.used(md.d) == (0, 0, 0)
    md.write(ino, 70, 10)
    with refused():
        md.write(ino, 80, 21)
    assert md.used(md.d) == (80, 1, 0)
    md.do(m.CountOpen(ino, is_closed=True), session=0)
    md.file(b"g", 50)
    with refused():
        md.do(m.RestoreTrash(ino), session=0)
    md.do(m.Unlink(ROOT, md.d, b"g"))
    md.do(m.RestoreTrash(ino), session=0)
    assert md.used(md.d) == (80, 1, 0)


@pytest.mark.parametrize("end", ["closed", "restored", "purged"])
@pytest.mark.parametrize("how", ["written", "found open", "removed open"])
def test_open_file_in_the_trash_counts_until_its_end(md, how, end):
    md.do(m.Upkeep(trash_retention_ms=10**9), session=0)
    md.limit(md.d, size_bytes=100)
    ino = md.file(b"f", 60)
    md.do(m.Unlink(ROOT, md.d, b"f", stays_open=how == "removed open"))
    if how == "written":
        md.write(ino, 0, 60)
    elif how == "found open":
        md.do(m.CountOpen(ino), session=0)
    with refused():
        md.file(b"g", 41)
    assert md.findings() == []
    steps = {
        "closed": [m.CountOpen(ino, is_closed=True)],
        "restored": [m.RestoreTrash(ino)],
        "purged": [m.PurgeTrash((ino,)), m.Reap(ino)],
    }
    for request in steps[end]:
        md.do(request, session=0)
    assert md.used(md.d) == ((60, 2, 0) if end == "restored" else (0, 1, 0))
    assert keys.held(ino) not in contents(md.store)


def test_entries_of_version_15_count_as_they_did_and_stay_right_afterwards(old):
    old.do(m.Upkeep(trash_retention_ms=10**9), session=0)
    old.limit(old.d, size_bytes=100)
    removed, marked, outside = old.file(b"removed", 60), old.file(b"marked", 1), old.file(b"outside", 500, ROOT_INODE)
    old.do(m.Unlink(ROOT, old.d, b"removed", stays_open=True))
    old.write(removed, 0, 60)
    old.do(m.CountOpen(removed), session=0)
    old.do(m.SetXattr(ROOT, marked, b"user.a", bytes(5_000), 0))
    old.do(m.Link(ROOT, outside, old.d, b"link"))
    assert (old.used(old.d), old.findings()) == ((1, 1, 0), [])
    old.apply(encode_entry(old.now_ns, [], cluster_version=NEWEST_VERSION))
    assert old.findings() == []
    old.do(m.SetXattr(ROOT, marked, b"user.a", bytes(4_000), 0))
    with refused():
        old.do(m.SetXattr(ROOT, marked, b"user.b", b"", 0))
    old.do(m.Unlink(ROOT, old.d, b"marked"))
    assert old.used(old.d) == (0, 0, 0)


@pytest.mark.parametrize("kind", ["file", "directory"])
def test_large_extended_attributes_count_and_move_with_their_inode(md, kind):
    other = md.mkdir(b"other").ino
    md.limit(md.d, size_bytes=5_000)
    md.limit(other, size_bytes=10)
    ino = (md.create if kind == "file" else md.mkdir)(b"f", parent=md.d).ino
    md.do(m.SetXattr(ROOT, ino, b"user.a", bytes(m.FREE_XATTR_BYTES - 6), 0))
    assert md.used(md.d)[0] == 0
    md.do(m.SetXattr(ROOT, ino, b"user.b", bytes(5_000 - m.FREE_XATTR_BYTES - 6), 0))
    assert (md.used(md.d)[0], md.used(m.Account(m.AccountKind.USER, 0))[0], md.findings()) == (5_000, 5_000, [])
    md.create(b"inherits nothing", parent=ino if kind == "directory" else md.d)
    for request in (m.SetXattr(ROOT, ino, b"user.c", b"", 0), m.Rename(ROOT, md.d, b"f", other, b"f")):
        with refused():
            md.do(request)
    md.do(m.Rename(ROOT, md.d, b"f", ROOT_INODE, b"f"))
    assert (md.used(md.d)[0], md.used(ROOT_INODE)[0], md.findings()) == (0, 5_000, [])
    md.do(m.RemoveXattr(ROOT, ino, b"user.b"))
    assert md.used(ROOT_INODE)[0] == 0


def test_whole_file_counts_with_its_attributes_until_a_step_removes_it(md):
    md.limit(md.d, size_bytes=5_000)

    def put(name):
        ino = md.number()
        md.do(m.PutFile(ROOT, md.d, name, 0o644, False, ino=ino, xattrs=((b"user.a", bytes(2_994)),)))
        return ino

    ino = put(b"f")
    with refused():
        put(b"g")
    md.do(m.Steps((m.Step(m.Op.UNLINK, msgspec.Raw(msgspec.msgpack.encode(m.Unlink(ROOT, md.d, b"f"))), ino),)))
    assert md.used(md.d) == (0, 0, 0)


def test_file_gets_no_name_in_a_second_quota_tree(md):
    sub, free, cache = md.mkdir(b"sub", parent=md.d).ino, md.mkdir(b"free").ino, md.mkdir(b"cache").ino
    inside, outside = md.file(b"in", 10), md.file(b"out", 10, ROOT_INODE)
    md.limit(md.d, size_bytes=1_000)
    md.do(m.SetScratch(cache, True, 1 << 30), session=0)
    md.do(m.Link(ROOT, inside, sub, b"second"))
    md.do(m.Link(ROOT, outside, cache, b"second"))
    md.create(b"single", parent=free)
    for request in (
        m.Link(ROOT, outside, sub, b"new"),
        m.Link(ROOT, inside, ROOT_INODE, b"new"),
        m.Rename(ROOT, cache, b"second", sub, b"new"),
        m.Rename(ROOT, free, b"single", sub, b"second", m.RenameFlags.EXCHANGE),
    ):
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.EXDEV):
            md.do(request)
    md.do(m.Link(ROOT, md.do(m.Tmpfile(ROOT, free, 0o644, linkable=True)).inode.ino, sub, b"first name"))
    md.do(m.Rename(ROOT, free, b"single", sub, b"only name"))


def test_removed_directory_keeps_its_quota_in_the_trash_and_loses_it_with_its_inode(md):
    md.do(m.Upkeep(trash_retention_ms=10**9), session=0)
    md.limit(md.d, files=5)
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"d"))
    assert md.read(reads.list_quotas, m.ListQuotas()).items == ()
    md.do(m.RestoreTrash(md.d), session=0)
    assert md.status(md.d).quota.limits.files == 5
    md.do(m.Rmdir(ROOT, ROOT_INODE, b"d"))
    md.do(m.PurgeTrash((md.d,)), session=0)
    md.do(m.Reap(md.d), session=0)
    assert not [key for key in contents(md.store) if key[:1] in b"VW"]


def test_open_file_counts_in_its_quota_after_its_directory_is_gone(md):
    md.limit(md.d, size_bytes=100)
    sub = md.mkdir(b"sub", parent=md.d).ino
    ino = md.file(b"f", 60, sub)
    md.do(m.Unlink(ROOT, sub, b"f"))
    md.do(m.Rmdir(ROOT, md.d, b"sub"))
    md.do(m.Reap(sub), session=0)
    assert md.used(md.d) == (0, 0, 0)
    with refused():
        md.write(ino, 60, 41)
    md.do(m.CountOpen(ino), session=0)
    assert md.used(md.d) == (60, 1, 0)
    md.do(m.Reap(ino), session=0)
    assert md.used(md.d) == (0, 0, 0)


def test_promised_files_are_accepted_beyond_the_limit_up_to_the_overdraft(old, monkeypatch):
    md = old
    monkeypatch.setattr(quota, "OVERDRAFT_FILES", 3)
    monkeypatch.setattr(quota, "OVERDRAFT_WITH_CREDIT_BYTES", 4)
    monkeypatch.setattr(quota, "LARGE_CREDIT_BYTES_MAX", 6)
    md.limit(md.d, files=1, size_bytes=5)
    md.local(b"a", b"1234567")
    empty = md.local(b"b")
    md.write_inline(empty, 0, b"first")  # its close may have returned
    with refused():
        md.write_inline(empty, 5, b"x")
    with refused():
        md.local(b"c", b"1234")
    step = m.Step(m.Op.MKDIR, msgspec.Raw(msgspec.msgpack.encode(m.Mkdir(ROOT, md.d, b"c", 0o755))), md.number())
    assert [outcome.code for outcome in md.do(m.Steps((step,))).outcomes] == [0]
    with refused():
        md.create(b"asked for", parent=md.d)
    md.local(b"e")
    with refused():
        md.local(b"f")
    assert md.status(md.d).quota == m.Quota(m.Limits(5, 1), None, None, 7, 3)
    for name in (b"a", b"b", b"e"):
        md.do(m.Unlink(ROOT, md.d, name))
    md.local(b"g", b"123456")
    assert md.status(md.d).quota == m.Quota(m.Limits(5, 1), None, None, 1, 1)


def test_a_promised_commit_overdraws_a_quota_also_after_other_sessions_have_ended(old, monkeypatch):
    md = old
    monkeypatch.setattr(quota, "OVERDRAFT_WITH_CREDIT_BYTES", 4)
    monkeypatch.setattr(quota, "LARGE_CREDIT_BYTES_MAX", 6)
    ino = md.create(b"f", parent=md.d).ino
    md.write_inline(ino, 0, b"x")
    md.limit(md.d, size_bytes=1)
    other = md.do(m.OpenSession(b"other session 16", "tests"), session=0).session

    def append(data, *, is_promised=True):
        md.do(m.CommitInline(ino, (m.Patch(0, data),), True, is_promised=is_promised))

    with refused():
        append(b"x", is_promised=False)
    append(bytes(15))
    md.do(m.EndSession(other), session=0)
    append(bytes(5))
    with refused():
        append(b"x")
    assert md.used(md.d) == (21, 1, 0)


@pytest.mark.parametrize(("cluster_version", "code"), [(13, errno.EDQUOT), (14, 0)])
def test_the_overdraft_covers_large_credits_only_in_new_entries(md, monkeypatch, cluster_version, code):
    monkeypatch.setattr(quota, "OVERDRAFT_WITH_CREDIT_BYTES", 1)
    file = md.create(b"f", parent=md.d)
    md.limit(md.d, size_bytes=1)
    rules = rules_of(cluster_version)
    context = Context(md.now_ns, md.session, rules=rules, quotas=Quotas.PROMISED, cluster_version=cluster_version)
    with md.store.write() as txn, refused() if code else nullcontext():
        quota.check_bytes(txn, context, file, [(0, quota.LARGE_CREDIT_BYTES_MAX)], lambda: 0)


def test_promised_file_is_checked_for_its_last_owner_before_anything_is_written(old, monkeypatch):
    md = old
    monkeypatch.setattr(quota, "OVERDRAFT_WITH_CREDIT_BYTES", 0)
    monkeypatch.setattr(quota, "LARGE_CREDIT_BYTES_MAX", 0)
    md.limit(OF_ALICE, size_bytes=3)
    with refused():
        md.local(b"f", b"1234", attributes=m.NewAttributes(uid=ALICE.uid))
    md.local(b"f", b"123", attributes=m.NewAttributes(uid=ALICE.uid))
    assert md.used(OF_ALICE) == (3, 1, 0)


def test_only_unused_chunks_of_the_own_session_are_discarded(md):
    ino = md.create(b"f").ino
    linked, unused = md.chunk(), md.chunk()
    md.commit(ino, md.extent(linked, 0, 10))
    other = md.do(m.OpenSession(b"another session.", "tests"), session=0).session
    md.do(m.DiscardChunks((unused,)), session=other)
    assert not [key for key in contents(md.store) if key[:1] == b"Z"]
    for _ in range(2):
        md.do(m.DiscardChunks((linked, unused, unused, unused + 1_000)))
    assert [key for key in contents(md.store) if key[:1] == b"Z"] == [keys.garbage(unused)]


def test_setting_reading_and_moving_take_the_same_rows_for_any_size_of_tree(monkeypatch):
    def rows_read(files):
        md = Limited()
        other = md.mkdir(b"other").ino
        for number in range(files):
            md.create(b"f", parent=md.mkdir(b"%d" % number, parent=md.d).ino)
        read, get = [], MemoryTxn.get
        with monkeypatch.context() as patch:
            patch.setattr(MemoryTxn, "get", lambda txn, key: read.append(key) or get(txn, key))
            patch.setattr(MemoryTxn, "range", None)
            md.limit(other, files=1_000)
            md.do(m.Rename(ROOT, ROOT_INODE, b"d", other, b"d"))
            assert md.used(other) == (0, files, files + 1)
        return len(read)

    assert rows_read(2) == rows_read(50)


def test_quotas_are_listed_in_pages(md, monkeypatch):
    monkeypatch.setattr(m, "QUOTAS_LISTED_MAX", 2)
    accounts = [account(md.d), OF_ALICE, m.Account(m.AccountKind.GROUP, 0)]
    for one in accounts:
        md.limit(one, files=9)
    first = md.read(reads.list_quotas, m.ListQuotas())
    second = md.read(reads.list_quotas, m.ListQuotas(first.after))
    assert ([item.account for item in (*first.items, *second.items)], second.after) == (accounts, None)


@pytest.mark.parametrize("is_checked", [False, True], ids=["without a kernel", "from a mount"])
def test_usage_of_others_is_refused(md, is_checked):
    alice = msgspec.structs.replace(ALICE, is_checked=is_checked)
    closed = md.mkdir(b"closed", mode=0o711).ino
    for which in (account(closed), m.Account(m.AccountKind.USER, 0), m.Account(m.AccountKind.GROUP, 0)):
        with pytest.raises(PosixError, match="Permission denied"):
            md.read(reads.get_usage, m.GetUsage(alice, which))
    for which in (account(md.d), OF_ALICE, m.Account(m.AccountKind.GROUP, 2000)):
        md.read(reads.get_usage, m.GetUsage(alice, which))


@pytest.mark.parametrize(
    ("which", "limits", "number"),
    [
        (ROOT_INODE, {}, errno.EINVAL),
        (ROOT_INODE, {"files": -1}, errno.EINVAL),
        (ROOT_INODE, {"size_bytes": 1 << 63}, errno.EINVAL),
        (ROOT_INODE, {"files": 1, "soft_files": 2}, errno.EINVAL),
        (m.Account(m.AccountKind.USER, -1), {"files": 1}, errno.EINVAL),
        (-1, {"files": 1}, errno.ESTALE),
        (3, {"files": 1}, errno.ENOTDIR),
    ],
)
def test_invalid_quota_is_refused(md, which, limits, number):
    assert md.create(b"f").ino == 3
    with pytest.raises(PosixError, check=lambda error: error.errno == number):
        md.limit(which, **limits)


@pytest.mark.parametrize("seed", range(5))
def test_entries_have_the_same_result_however_they_are_batched(seed):
    """Nodes batch them differently, and within a batch the sums are kept in memory."""
    rng = random.Random(seed)
    alone, together = Limited(), Limited()
    directories, files, entries, outcomes = [ROOT_INODE, alone.d], [], [], []
    for number in range(400):
        name, parent, who = b"%d" % rng.randrange(12), rng.choice(directories[-2:]), rng.choice((ROOT, ROOT, ALICE))
        limits = rng.choice((m.Limits(150, 12), m.Limits(soft_size_bytes=60, soft_files=5, grace_ms=9_000)))
        which = rng.choice((OF_ALICE, USERS, USERS, account(parent), account(alone.d)))
        choices = {
            m.Create(who, parent, name, 0o666, False): 10,
            m.CommitInline(rng.choice(files[-5:] or [0]), (m.Patch(0, bytes(rng.randrange(60))),)): 10,
            m.Unlink(ROOT, parent, name): 5,
            m.Mkdir(ROOT, parent, b"d" + name, 0o777): 0.5,
            m.Rename(ROOT, rng.choice(directories), rng.choice((name, b"d" + name, b"d")), parent, b"d" + name): 3,
            m.SetQuota(which, limits): 1,
            m.RemoveQuota(which): 1,
        }
        (request,) = rng.choices(list(choices), list(choices.values()))
        session = 0 if isinstance(request, m.SetQuota | m.RemoveQuota) else alone.session
        data = encode_entry(
            (100 + number) * SECOND_NS, [(session, command(request, seq=100 + number))], cluster_version=NEWEST_VERSION
        )
        outcomes.append(alone.apply(data))
        entries.append((alone.machine.applied_index, 1, data))
        if isinstance(request, m.Create | m.Mkdir) and not outcomes[-1][0].code:
            made = msgspec.msgpack.decode(outcomes[-1][0].body, type=m.Entry).inode
            (directories if made.is_dir else files).append(made.ino)
    assert together.machine.apply(entries) == outcomes
    assert contents(together.store) == contents(alone.store)
    assert together.findings() == []


def test_repair_of_usage_stays_right_if_files_are_written_and_moved_after_it_was_planned(md):
    sub = md.mkdir(b"sub", parent=md.d).ino
    ino = md.file(b"f", 10, sub)
    with md.store.write() as txn:
        records.USAGE.store(txn, keys.usage(0, sub), m.Usage(77, 5, 0))
    request = m.PlanRepair(tuple(md.findings()))
    (plans,) = md.read(lambda txn, asked: [page for page in plan(txn, asked) if page is not None], request)
    for mended, one in enumerate(plans.plans):
        md.write(ino, 10 + mended, 1)
        md.do(m.Rename(ROOT, (md.d, ROOT_INODE)[mended], b"sub", (ROOT_INODE, md.d)[mended], b"sub"))
        md.do(msgspec.structs.replace(one.repair, mended=mended), session=0)
    assert (md.used(sub), md.used(ROOT_INODE)) == ((12, 1, 0), (12, 1, 2))
    with pytest.raises(BadMessage):
        md.do(m.ApplyRepair(2, (), usage=((account(sub), m.Usage(m.LIMIT_MAX)),)), session=0)
