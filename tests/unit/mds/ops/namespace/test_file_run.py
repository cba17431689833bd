"""A run of steps gives the rows and replies that CREATE and UNLINK give one by one."""

import random
from collections import Counter

import msgspec
import pytest

from harness.in_process.metadata import ALICE, BOB, OP_OF, ROOT, Metadata, contents
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.model import quota, usage
from shoalfs.mds.ops.namespace.file_run import FileRun
from shoalfs.mds.store import keys, records


class History:
    """Random steps, most of them valid. The seed also decides whether there is a trash."""

    def __init__(self, seed, has_quotas):
        self.has_quotas, self.limited = has_quotas, []
        self.rng, self.md = random.Random(seed), Metadata()
        md = self.md
        md.add_targets()
        self.ino = md.do(m.ReserveInodes(1_000)).first_ino
        self.parents = [ROOT_INODE]
        for mode in (0o777, 0o1777, 0o2777, 0o777):
            self.parents.append(md.mkdir(b"d", parent=self.parents[-1], who=ROOT).ino)
            md.do(m.SetAttr(ROOT, self.parents[-1], mode=mode, gid=7))
        md.do(m.SetScratch(self.parents[-2], True), session=0)
        if seed % 2:
            with md.store.write() as txn:
                records.UPKEEP.store(txn, keys.UPKEEP, m.Upkeep(trash_retention_ms=1_000))
        self.names = {}

    def seldom(self, usual, *others):
        return self.rng.choice(others) if self.rng.random() < 0.06 else usual

    def step(self):
        pick, seldom = self.rng.choice, self.seldom
        who = pick([ROOT, ROOT, ALICE, BOB, m.Credentials(5, 5, is_checked=True)])
        place = seldom(pick(self.parents), 0, self.ino), seldom(b"%d" % pick(range(4)), b"", b"..", b"a/b", b"d")
        if place in self.names and seldom(True, False):
            ino = seldom(self.names.pop(place), self.ino)
            link = m.Link(ROOT, ino, ROOT_INODE, b"link %d" % ino)
            request = seldom(m.Unlink(who, *place), link, m.SetAttr(ROOT, ino, uid=9))
        else:
            self.ino += 1
            ino = self.names[place] = seldom(self.ino, self.ino - 1, 1 << 40)
            mode, umask = seldom(0o666, 0o4755, 0o2755, 0o41777), pick([0, 0o7027])
            request = m.Create(who, *place, mode, True, umask, ino, *self.content(), pick([None, self.attributes()]))
        at_ns = pick([None, -1, self.md.now_ns - ino, 1 << 62])
        return m.Step(OP_OF[type(request)], msgspec.Raw(msgspec.msgpack.encode(request)), ino, 0, at_ns)

    def content(self):
        if self.rng.random() < 0.7:
            return self.seldom(self.rng.choice([b"", b"data"]), bytes(70_000)), (), ()
        md, chunk = self.md, self.md.chunk() + self.seldom(0, 1_000)
        starts = self.rng.choice([(0,), (0, 10), (5, 30)])
        extents = tuple(md.extent(chunk, at, 10, chunk_offset=at, chunk_bytes=40) for at in starts)
        return self.seldom(b"", b"both"), extents, self.seldom(md.receipts(chunk), ())

    def attributes(self):
        values = self.seldom(0o400, 0o4000), 1000, 1000, self.seldom(3, m.NOW), 4, self.rng.choice([5, 1 << 62])
        directory_ns = self.rng.choice([None, 6, self.md.now_ns - self.rng.randrange(9), 1 << 62])
        dated = {self.rng.choice(["directory_ns", "claimed_ns"]): directory_ns}
        return m.NewAttributes(*(self.rng.choice([None, None, value]) for value in values), **dated)

    def set_quota(self):
        """Mostly near the account's usage, so that the next steps cross its limits in both directions."""
        pick, kinds = self.rng.choice, m.AccountKind
        owners = [(kinds.USER, 0), (kinds.USER, 1000), (kinds.GROUP, 0), (kinds.GROUP, 1000)]
        account = m.Account(*pick([*owners, *((kinds.DIRECTORY, ino) for ino in self.parents)]))
        with self.md.store.read() as txn:
            used = usage.load(txn, quota.key_of(txn, account))
        soft = max(1, used.size_bytes + pick([-10, -4, 0, 4, 20])), max(1, used.inodes + pick(range(-2, 3)))
        hard = [limit + pick([1, 1_000, 1_000]) for limit in soft]
        limits = m.Limits(*hard, *(pick([None, limit]) for limit in soft), pick([1, 5, 10**6, 10**6]))
        self.limited.append(account)
        if len(self.limited) > 2:
            self.md.do(m.RemoveQuota(self.limited.pop(0)), session=0)
        self.md.do(m.SetQuota(account, limits), session=0)

    def states(self):
        for _ in range(80):
            if self.has_quotas:
                self.set_quota()
            reply = self.md.do(m.Steps(tuple(self.step() for _ in range(8))))
            rows = contents(self.md.store)
            self.names = {
                (keys.first_field(key), keys.name_of(key)): records.DENTRY.decode(key, value).ino
                for key, value in rows.items()
                if key.startswith(b"D")
            }
            yield reply, rows


@pytest.mark.parametrize(("seed", "has_quotas"), [(seed, seed >= 4) for seed in range(12)])
def test_run_equals_single_operations(seed, has_quotas, monkeypatch):
    monkeypatch.setattr(quota, "OVERDRAFT_FILES", 2)
    signs, count = Counter(), FileRun._count
    monkeypatch.setattr(FileRun, "_count", lambda run, file, sign: signs.update([sign]) or count(run, file, sign))
    history = History(seed, has_quotas)
    in_runs = list(history.states())
    assert min(signs[1], signs[-1]) > 20
    assert not history.md.findings()

    monkeypatch.setattr(FileRun, "_directory", lambda run, request: None)
    for in_run, single in zip(in_runs, History(seed, has_quotas).states(), strict=True):
        assert in_run == single
