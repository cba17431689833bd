"""Default quotas in the state machine, and the listing of users and groups."""

import errno

import pytest

from harness.in_process.metadata import ALICE, BOB, ROOT, SECOND_NS, contents
from shoalfs.base.errors import PosixError
from shoalfs.mds import messages as m
from shoalfs.mds.model import usage
from shoalfs.mds.query import usage as reads
from shoalfs.mds.store import keys
from unit.mds.ops.test_quotas import OF_ALICE, USERS, Limited, refused

OF_BOB = m.Account(m.AccountKind.USER, BOB.uid)
GROUPS = m.Account(m.AccountKind.GROUP, m.DEFAULT_ID)


@pytest.fixture
def md():
    md = Limited()
    yield md
    assert md.findings() == []


def owned(md, who, name, size_bytes):
    ino = md.create(name, parent=md.d, who=who).ino
    md.write(ino, 0, size_bytes)
    return ino


def remove(md, account):
    md.do(m.RemoveQuota(account), session=0)


@pytest.mark.parametrize("default", [USERS, GROUPS], ids=["users", "groups"])
def test_default_limits_each_account_separately_but_not_root(md, default):
    md.limit(default, size_bytes=100, files=2)
    for who in (ALICE, BOB):
        ino = owned(md, who, b"%d" % who.uid, 100)
        with refused():
            md.write(ino, 100, 1)
    large = owned(md, ROOT, b"root", 1_000)
    with refused():
        md.do(m.SetAttr(ROOT, large, uid=7, gid=7))
    remove(md, default)
    md.write(ino, 100, 1)


def test_own_quota_replaces_the_default_until_it_is_removed(md):
    md.limit(USERS, size_bytes=100)
    md.limit(OF_ALICE, files=5)
    md.limit(OF_BOB)
    files = [owned(md, who, b"%d" % who.uid, 500) for who in (ALICE, BOB)]
    for ino, account in zip(files, (OF_ALICE, OF_BOB), strict=True):
        assert not md.status(account).quota.default_ns
        remove(md, account)
        with refused():
            md.write(ino, 500, 1)


def test_user_without_files_sees_the_default(md):
    md.limit(USERS, size_bytes=100)
    for account in (OF_ALICE, USERS):
        status = md.read(reads.get_usage, m.GetUsage(ALICE, account))
        assert (status.quota.limits, status.quota.default_ns) == (m.Limits(100), md.now_ns)


def test_each_user_without_files_has_an_overdraft_of_their_own(md):
    md.limit(USERS, size_bytes=5)
    for uid in (1000, 1001):
        owner = m.NewAttributes(uid=uid)
        md.local(b"a%d" % uid, bytes(9), attributes=owner)
        md.local(b"b%d" % uid, bytes(6), attributes=owner)
    assert [md.status(one).quota.overdraft_bytes for one in (OF_ALICE, OF_BOB, USERS)] == [10, 10, 0]
    md.limit(USERS, size_bytes=4)
    assert md.status(OF_ALICE).quota.overdraft_bytes == 0


def test_grace_begins_when_the_default_is_set_or_later_when_it_is_exceeded(md):
    early, late = owned(md, ALICE, b"a", 150), owned(md, BOB, b"b", 50)
    md.limit(USERS, soft_size_bytes=100, grace_ms=60_000)
    set_ns = md.now_ns
    md.write(early, 150, 1)
    md.now_ns += 60 * SECOND_NS
    md.limit(USERS, soft_size_bytes=100, grace_ms=60_000)  # as a script would, each night
    md.write(late, 50, 100)
    assert [md.status(one).quota.size_over_ns for one in (OF_ALICE, OF_BOB)] == [set_ns, md.now_ns]
    md.write(late, 150, 1)
    with refused():
        md.write(early, 151, 1)
    md.do(m.SetAttr(ROOT, early, size_bytes=100))
    md.write(early, 100, 50)
    assert md.status(OF_ALICE).quota.size_over_ns == md.now_ns


@pytest.mark.parametrize("between", ["no default", "an own quota"])
def test_old_grace_period_does_not_come_back(md, between):
    md.limit(USERS, soft_size_bytes=100, grace_ms=60_000)
    ino = owned(md, ALICE, b"a", 150)
    remove(md, USERS) if between == "no default" else md.limit(OF_ALICE, size_bytes=1_000)
    md.now_ns += 60 * SECOND_NS
    md.limit(USERS, soft_size_bytes=100, grace_ms=60_000) if between == "no default" else remove(md, OF_ALICE)
    assert md.status(OF_ALICE).quota.size_over_ns == md.now_ns
    md.write(ino, 150, 1)


def test_removing_a_quota_that_does_not_exist_leaves_the_grace_period(md):
    md.limit(USERS, soft_size_bytes=100)
    owned(md, ALICE, b"a", 150)
    before = md.status(OF_ALICE)
    remove(md, OF_ALICE)
    assert md.status(OF_ALICE) == before


def test_cluster_has_no_quotas_once_the_default_is_removed(md):
    md.limit(USERS, soft_size_bytes=1)
    owned(md, ALICE, b"a", 150)
    remove(md, USERS)
    assert not md.read(lambda txn, _: usage.has_quotas(txn), None)
    assert md.status(OF_ALICE).quota is None


def test_older_cluster_refuses_defaults_and_stores_nothing_new(monkeypatch):
    monkeypatch.setattr("shoalfs.mds.model.store_format.NEWEST_VERSION", 14)
    md = Limited()
    for request in (m.SetQuota(USERS, m.Limits(1)), m.RemoveQuota(USERS), m.SetQuota(OF_ALICE, m.Limits())):
        with pytest.raises(PosixError, check=lambda error: error.errno == errno.EINVAL):
            md.do(request, session=0)


def test_fsck_finds_a_damaged_grace_period():
    md = Limited()
    md.limit(USERS, soft_size_bytes=1)
    owned(md, ALICE, b"a", 150)
    key = keys.default_use_beside(keys.usage(OF_ALICE.kind, OF_ALICE.id))
    assert key in contents(md.store)
    with md.store.write() as txn:
        txn.put(key, b"\xc1")
    assert [(one.kind, one.key) for one in md.findings()] == [("damaged-record", key)]


def test_owners_are_listed_in_pages_with_or_without_files_and_quotas(md, monkeypatch):
    monkeypatch.setattr(m, "QUOTAS_LISTED_MAX", 2)
    owned(md, ALICE, b"a", 150)
    owned(md, BOB, b"b", 50)
    for uid in (5, BOB.uid, m.DEFAULT_ID - 1):
        md.limit(m.Account(m.AccountKind.USER, uid), files=9)
    md.limit(USERS, files=3)
    found, first_id = [], 0
    while first_id is not None:
        page = md.read(reads.list_owners, m.ListOwners(m.AccountKind.USER, first_id))
        assert len(page.items) <= 2
        found += [(one.account.id, one.usage.size_bytes, one.quota and one.quota.limits.files) for one in page.items]
        first_id = page.after and page.after.id + 1
    assert found == [(0, 0, None), (5, 0, 9), (1000, 150, 3), (1001, 50, 9), (m.DEFAULT_ID - 1, 0, 9)]
    for request in (m.ListOwners(m.AccountKind.DIRECTORY), m.ListOwners(m.AccountKind.USER, -1)):
        with pytest.raises(PosixError, match="Invalid"):
            md.read(reads.list_owners, request)
