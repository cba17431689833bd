"""A run of steps, packed or not, gives the rows and replies that CREATE and UNLINK give one by one.
REAP_MANY gives those of REAP."""

import os
import random
import subprocess
import sys
from collections import Counter
from contextlib import closing, suppress
from itertools import chain, count

import msgspec
import pytest
from msgspec.structs import replace

from harness.daemons import previous_release, replayed
from harness.in_process.metadata import ALICE, BOB, OP_OF, ROOT, SECOND_NS, Metadata, command, contents
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import ChunkNotReserved, ShoalError
from shoalfs.base.ids import ROOT_INODE, chunk_id, chunk_pg
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from shoalfs.mds import messages as m
from shoalfs.mds.messages import packed_files
from shoalfs.mds.messages.change_log import SetChangeLog, TendChangeLog
from shoalfs.mds.model import quota, usage
from shoalfs.mds.ops.namespace import file_run, steps
from shoalfs.mds.ops.namespace.file_run import FileRun
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore

SEEDS = 32
CHECKED = m.Credentials(5, 5, is_checked=True)
HASH = b"h" * 16
ANYONE = 0xFFFF_FFFF
ACL = (2).to_bytes(4, "little") + b"".join(
    tag.to_bytes(2, "little") + b"\7\0" + number.to_bytes(4, "little")
    for tag, number in ((1, ANYONE), *((2, uid) for uid in range(20, 30)), (4, ANYONE), (16, ANYONE), (32, ANYONE))
)


def step(request, ino, at_ns=None):
    return m.Step(OP_OF[type(request)], command(request).body, ino, 0, at_ns)


class History:
    """Random steps, most of them valid. The bits of the seed decide on a trash, quotas, snapshots and the change log.

    ``version`` is the cluster's. ``in_bulk``: REAP_MANY and NEW_FILES are used, if the cluster has them.
    """

    packs_early = False

    def __init__(self, seed, version=NEWEST_VERSION, store=None, *, in_bulk=True):
        self.rng, self.md, self.version, self.in_bulk = random.Random(seed), Metadata(store), version, in_bulk
        has_trash, self.has_quotas, self.has_snapshots, has_change_log = (seed >> bit & 1 for bit in range(4))
        md = self.md
        with md.store.write() as txn:
            records.FORMAT.store(txn, keys.FORMAT, replace(md.machine._format, cluster_version=version))
            records.UPKEEP.store(txn, keys.UPKEEP, m.Upkeep(trash_retention_ms=1_000 * has_trash))
        md.machine = Machine(md.store, OnDamage.STOP)
        md.now_ns = 10**6 * SECOND_NS
        md.add_targets()
        self.parents = [ROOT_INODE]
        for mode in (0o777, 0o1777, 0o2777, 0o777, 0o777):
            self.parents.append(md.mkdir(b"d", parent=self.parents[-1], who=ROOT).ino)
            md.do(m.SetAttr(ROOT, self.parents[-1], mode=mode, gid=7))
        md.do(m.CreatePool("coded", 3, 2), session=0)
        md.do(m.SetXattr(ROOT, self.parents[-1], b"trusted.shoal.pool", b"coded"))
        md.do(m.SetXattr(ROOT, self.parents[2], m.ACL_DEFAULT, ACL))
        md.do(m.SetScratch(self.parents[-2], True), session=0)
        if has_change_log and version >= 15:
            md.do(SetChangeLog(3_600, 1 << 30), session=0)
            md.do(TendChangeLog(), session=0)
        self.map = md.map()
        self.epochs = {target.id: target.epoch for target in self.map.targets}
        self.names, self.limited, self.snapshots, self.extents, self.odd_share = {}, [], [], [()], 0
        self.serials, self.reaped, self.is_plain, self.stored = count(), 0, False, {0}

    def seldom(self, usual, *others):
        return self.rng.choice(others) if self.rng.random() < self.odd_share else usual

    def time(self):
        now_ns = self.md.now_ns + SECOND_NS
        return self.rng.choice([None, -1, 1 << 62, now_ns, *(now_ns - self.rng.randrange(10**e) for e in (3, 10, 12))])

    def create(self, who, parent):
        pick, seldom, ino = self.rng.choice, self.seldom, next(self.inos)
        name = seldom(b"%d" % ino, b"%d" % (ino - 1), b"", b"..", b"a/b", b"a\0", b"d", b"n" * 255, b"n" * 256)
        place, ino = (seldom(parent, 0, ino - 1), name), seldom(ino, ino - 1, ino - 300, 0, 1 << 40)
        mode, umask = seldom(0o666, 0o4755, 0o2755, 0o41777), pick([0, 0o7027])
        given = pick([self.attributes(who), self.attributes(who), *[None] * (not self.is_plain)])
        request = m.Create(seldom(who, m.Credentials(-1, 0)), *place, mode, True, umask, ino, b"", (), (), given)
        self.names[place] = ino
        return step(replace(request, **self.content(parent)), seldom(ino, ino + 1), self.time())

    def content(self, parent):
        pick, seldom = self.rng.choice, self.seldom
        if self.rng.random() < 0.4:
            return {"data": seldom(pick([b"", b"data", bytes(100)]), bytes(101))}
        is_coded = (parent == self.parents[-1]) == seldom(True, False)
        groups = [group for group in self.map.groups if (group.pool > 1) == is_coded]
        whole, fragments = (chunk_hash(3 * HASH), 3 * HASH) if is_coded else (HASH, b"")
        extents, receipts = [], []
        usual = (0,) if self.is_plain else pick([(0,), (0,), (0,), (7,), (0, 10), (5, 30, 40)])
        for at in seldom(usual, (10, 0), (0, 5), (-1,), (1 << 63,)):
            group = pick(groups[:2] if self.is_plain else groups)
            chunk = seldom(chunk_id(group.id, next(self.sequences)), 0, -1, chunk_id(group.id, 1 << 40))
            chunk = seldom(chunk, chunk, *(one.chunk for one in (*extents, *self.extents[-1], *pick(self.extents))))
            size_bytes = seldom(pick([1, 40]), 0, -1, 1 << 40)
            lengths = (size_bytes, 0, size_bytes) if self.is_plain else (seldom(10, 0, 41), pick([0, 10]), 40)
            extents.append(m.Extent(at, lengths[0], chunk, *lengths[1:], seldom(whole, b"short"), fragments))
            receipts += self.receipts(chunk, group.targets)
        self.extents.append(extents)
        return {"data": seldom(b"", b"both"), "extents": tuple(extents), "receipts": tuple(receipts)}

    def receipts(self, chunk, targets):
        """Now and then the targets have not stored one chunk of a request."""
        if self.rng.random() < 3 * self.odd_share:
            return []
        self.stored.add(chunk)
        wrong = {"chunk": chunk + 1}, {"target": 99}, {"target_epoch": 99}, {"chunk_hash": b"x" * 16}
        is_durable = self.rng.random() < 0.9
        found = [m.Receipt(chunk, target, self.epochs[target], is_durable, HASH) for target in targets]
        return [replace(receipt, **self.seldom({}, *wrong)) for receipt in found]

    def attributes(self, who):
        pick, seldom = self.rng.choice, self.seldom
        uid, gid = (1000, 1000) if who.uid == 0 else (who.uid, who.gid)
        rights = [pick([None, None, value]) for value in (seldom(0o400, 0o4000), seldom(uid, 9, -1), gid)]
        times = [pick([None, seldom(value, m.NOW, -1 << 62)]) for value in (3, 0, self.time())]
        dated = {pick(["directory_ns", "claimed_ns"]): self.time()}
        return m.NewAttributes(*rights, *times, is_closed=pick([False, True]), size_bytes=seldom(None, 50), **dated)

    def alter(self, parent):
        """Change what new files inherit, or who may create them."""
        mode, gid = self.rng.choice([0o777, 0o2777, 0o2777, 0o2775]), self.rng.choice([7, 8])
        return step(m.SetAttr(ROOT, parent, mode=mode, gid=gid), parent, self.time())

    def unlink(self, who, parents):
        seldom = self.seldom
        if not (place := next((one for one in reversed(self.names) if one[0] in parents and one[1] != b"d"), None)):
            return self.create(who, parents[0])
        ino = self.names.pop(place)
        if seldom(False, True):
            self.names[place] = ino
            link, xattr = m.Link(ROOT, ino, parents[0], b"link %d" % ino), m.SetXattr(ROOT, ino, b"user.a", b"b")
            return step(self.rng.choice([link, xattr, m.SetAttr(ROOT, ino, uid=9), m.Unlink(who, *place)]), ino)
        removal = self.rng.choice([None, m.Removal(7, b"rm" * self.rng.choice([1, 200]), True, 1, 2)])
        place, ino = seldom((place, ino), (place, ino + 1), (place, -1), ((ROOT_INODE, b"d"), self.parents[1]))
        return step(m.Unlink(who, *place, seldom(False, True), removal), ino, self.time())

    def batch(self, length, create_share):
        """Half of all batches have no unusual step. A refusal ends a batch, so the others have few."""
        pick = self.rng.choice
        self.odd_share = pick([0, 0, 0, 0.03 / length, 0.1 / length, 0.3 / length])
        self.is_plain = pick([False, True])  # as most files of mounts, which fit the columns of NEW_FILES
        users = pick([[ROOT], [CHECKED], [ROOT, CHECKED], [ROOT, ALICE, BOB]])
        parents = pick([self.parents[1:], self.rng.sample(self.parents, 2), [pick(self.parents)]])
        if self.is_plain and pick([False, True]):
            parents = [one for one in parents if one != self.parents[-1]] or parents  # fragments are not packed
        if create_share < 1 and length > 8:
            parents = self.parents
        made = [
            self.create(pick(users), pick(parents))
            if self.rng.random() < create_share
            else self.unlink(pick(users), parents)
            for _ in range(length)
        ]
        if self.rng.random() < 0.3 and parents[0] in self.parents[:2]:
            made[self.rng.randrange(length)] = self.alter(parents[0])
            made[-1] = step(m.SetAttr(ROOT, parents[0], mode=0o2777), parents[0])
        broken = replace(made[at := self.rng.randrange(length)], body=msgspec.Raw(b"\x90"))
        made[at] = self.seldom(made[at], broken, made[at - 1])
        if self.in_bulk and (self.version >= 16 or (self.packs_early and next(self.serials) % 4 == 0)):
            made = packed_files.packed(made)
        return command(m.Steps(tuple(made)), slot=next(self.serials) % 3, seq=next(self.md.seq))

    def set_quota(self, length):
        """Mostly near the account's usage, so that the next steps cross its limits in both directions."""
        pick, kinds = self.rng.choice, m.AccountKind
        owners = [(kinds.USER, 0), (kinds.USER, 5), (kinds.USER, 1000), (kinds.GROUP, 0), (kinds.GROUP, 1000)]
        account = m.Account(*pick([*owners, *((kinds.DIRECTORY, ino) for ino in self.parents)]))
        with self.md.store.read() as txn:
            used = usage.load(txn, quota.key_of(txn, account))
        if account.kind is not kinds.DIRECTORY and self.version >= 15 and pick([False, True]):
            account = m.Account(account.kind, m.DEFAULT_ID)
        more = pick(range(-length // 2, length // 2 + 1))
        soft = max(1, used.size_bytes + 10 * more), max(1, used.inodes + more)
        hard = [limit + pick([1, 100_000, 100_000]) for limit in soft]
        limits = m.Limits(*hard, *(pick([None, limit]) for limit in soft), pick([1, 5, 10**6, 10**6]))
        self.limited.append(account)
        if len(self.limited) > 2:
            with suppress(ShoalError):  # it was set twice
                self.md.do(m.RemoveQuota(self.limited.pop(0)), session=0)
        self.md.do(m.SetQuota(account, limits), session=0)

    def take_snapshot(self):
        md = self.md
        request = m.CreateSnapshot(f"s{next(self.serials)}", self.rng.choice(self.parents[:3]), b"/d")
        self.snapshots.append(md.do(request, session=0).generation)
        if len(self.snapshots) > 2:
            md.do(m.RemoveSnapshot(oldest := self.snapshots.pop(0)), session=0)
            while not md.do(m.SweepSnapshot(oldest), session=0).done:
                pass

    def reap(self):
        """Both ways take two entries, so that the stores stay equal. Inodes that are no orphans are among them."""
        md = self.md
        if trashed := [keys.first_field(key) for key in contents(md.store) if key[:1] == b"Q"]:
            md.do(m.PurgeTrash(tuple(trashed[::2][:128])), session=0)
        with md.store.read() as txn:
            left = inos = (*scans.orphans(txn, 240), *trashed[1:4], *list(self.names.values())[:4], 1 << 30)
        md.now_ns += SECOND_NS
        if self.in_bulk and self.version == NEWEST_VERSION:
            left = md.do(m.ReapMany(inos + inos[:2]), session=0).left
            self.reaped += len(set(inos)) - len(left)
        else:
            md.entry([])
        md.now_ns -= SECOND_NS
        md.entry([(0, command(m.Reap(ino), seq=0)) for ino in left])

    def reserve(self, files):
        self.inos = count(self.md.do(m.ReserveInodes(files)).first_ino)
        self.sequences = count(self.md.do(m.ReserveChunks(3 * files)).first_sequence)

    def states(self, lengths):
        md = self.md
        for length in lengths:
            self.reserve(4 * length)
            for create_shares in ([1], self.rng.choice([[0], [0], [1, 0], [0.5, 0.9]])):
                if self.has_quotas:
                    self.set_quota(length)
                if self.has_snapshots and self.rng.random() < 0.5:
                    self.take_snapshot()
                outcomes = md.entry([(md.session, self.batch(length, share)) for share in create_shares])
                rows = contents(md.store)
                assert {keys.first_field(key) for key in rows if key[:1] == b"K"} <= self.stored, "never stored"
                named = ((key, records.DENTRY.decode(key, value)) for key, value in rows.items() if key[:1] == b"D")
                self.names = {(keys.first_field(key), keys.name_of(key)): entry.ino for key, entry in named}
                yield outcomes, rows
            self.reap()
            yield (), contents(md.store)


def compare(monkeypatch, in_runs, singly, lengths):
    """Returns how many steps of each operation were applied in runs."""
    monkeypatch.setattr(quota, "OVERDRAFT_FILES", 2)
    together, apply, apply_packed = Counter(), FileRun.apply, FileRun.apply_packed

    def counted(run, some, at):
        together[some[at].op] += (applied := apply(run, some, at))
        return applied

    def counted_packed(run, files):
        together[m.NEW_FILES] += (is_applied := apply_packed(run, files)) * len(files.inos)
        return is_applied

    monkeypatch.setattr(FileRun, "apply", counted)
    monkeypatch.setattr(FileRun, "apply_packed", counted_packed)
    states = list(in_runs.states(lengths))
    assert not in_runs.md.findings()
    monkeypatch.setattr(FileRun, "apply", lambda *_: 0)
    for (outcomes, rows), (wanted_outcomes, wanted_rows) in zip(states, singly.states(lengths), strict=True):
        assert outcomes == wanted_outcomes
        assert not sorted(rows.items() ^ wanted_rows.items())
    return together


@pytest.mark.in_ci("0-17", "3-15", "6-11", "15-17")
@pytest.mark.long
@pytest.mark.parametrize("version", [NEWEST_VERSION, 15, 11])
@pytest.mark.parametrize("seed", [0, 3, 6, 15])
def test_short_runs_equal_single_operations(seed, version, monkeypatch):
    histories = History(seed, version), History(seed, version, in_bulk=False)
    together = compare(monkeypatch, *histories, [1, 2, 3, 4, 5, 8] * 4)
    assert min(together[m.Op.CREATE], together[m.Op.UNLINK]) > 10


@pytest.mark.in_ci("[0-3]")
@pytest.mark.long
@pytest.mark.parametrize("seed", range(16))
def test_packed_files_equal_single_operations(seed, monkeypatch):
    together = compare(monkeypatch, History(seed), History(seed, in_bulk=False), [6, 9] * 10)
    assert together[m.NEW_FILES]


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.release] * (seed not in (0, 15, 16, 31))) for seed in range(SEEDS)]
)
def test_runs_of_every_length_equal_single_operations(seed, tmp_path, monkeypatch):
    """The runs are applied to LMDB, as a node does it."""
    version = 15 if seed >= 16 and seed % 3 else NEWEST_VERSION
    with closing(LmdbStore.open(str(tmp_path / "store"))) as store:
        store.commits_later = True
        histories = History(seed, version, store), History(seed, version, in_bulk=False)
        together = compare(monkeypatch, *histories, range(1 + seed, m.STEPS_TOGETHER_MAX + 1, SEEDS))
    assert min(together[m.Op.CREATE], together[m.Op.UNLINK]) > 50
    assert (histories[0].reaped and together[m.NEW_FILES]) or version == 15


@pytest.mark.release
@pytest.mark.timeout(900)
def test_previous_release_reaches_the_same_rows_until_the_upgrade_is_finished(tmp_path):
    """It applies the same entries, also those of version 15, in which NEW_FILES come too early."""
    logs, wanted = [], []
    for seed in range(16):
        history, entries = History(seed, OLDEST_VERSION if seed % 4 else 15), []
        before, md, apply = contents(history.md.store), history.md, history.md.apply
        md.apply = lambda data, entries=entries, apply=apply: entries.append(data) or apply(data)
        history.packs_early = True
        *_, (_, rows) = history.states([1, 5, 8, 60, 256, 9, 30])
        logs.append((before, entries))
        wanted.append(rows)
    older = os.environ | {"PYTHONPATH": previous_release.install()}
    program = [sys.executable, "-P", replayed.__file__, tmp_path]
    done = subprocess.run(program, env=older, input=msgspec.msgpack.encode(logs), stdout=subprocess.PIPE, check=True)
    release, found = msgspec.msgpack.decode(done.stdout)
    assert release == previous_release.RELEASE
    for rows, wanted_rows in zip(found, wanted, strict=True):
        assert not sorted(rows.items() ^ wanted_rows.items())


def _receipts_of_the_group(patch):
    """A mount takes the part of a chunk from an earlier one of its group."""
    parts, chunk_of = {}, packed_files._chunk_of

    def planted(request):
        found = chunk_of(request)
        return found and (*found[:3], parts.setdefault(chunk_pg(found[0]), found[3]))

    patch.setattr(packed_files, "_chunk_of", planted)


def _one_part_for_all(patch):
    """The leader lets one part stand for all chunks."""
    apply_packed = FileRun.apply_packed

    def planted(run, new):
        longest = max(new.part_of, key=lambda at: len(new.parts[at]))
        return apply_packed(run, replace(new, part_of=bytes([longest]) * len(new.inos)))

    patch.setattr(FileRun, "apply_packed", planted)


@pytest.mark.long
@pytest.mark.parametrize("plant", [_receipts_of_the_group, _one_part_for_all])
def test_histories_find_a_receipt_for_a_chunk_that_was_never_stored(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="never stored"):
        list(chain.from_iterable(History(seed).states([8] * 20) for seed in range(0, 320, 16)))


@pytest.mark.parametrize("unusual", [(), (100,), range(0, 200, 2), range(200)])
def test_only_unusual_steps_are_applied_singly_and_work_stays_linear(unusual, monkeypatch):
    md, tried, singly = Metadata(), [], []
    first = md.do(m.ReserveInodes(200)).first_ino
    create, try_ = file_run.create_single, steps._try
    monkeypatch.setattr(file_run, "create_single", lambda run, some: tried.extend(some) or create(run, some))
    monkeypatch.setattr(steps, "_try", lambda *given: singly.append(given[2].ino - first) or try_(*given))
    modes = {first + at: 0o4755 if at in unusual else 0o644 for at in range(200)}
    made = [step(m.Create(ROOT, ROOT_INODE, b"%d" % ino, mode, True, 0, ino), ino) for ino, mode in modes.items()]
    assert [outcome.code for outcome in md.do(m.Steps(tuple(made))).outcomes] == [0] * 200
    assert singly == list(unusual)
    assert len(tried) <= 5 * 200


@pytest.mark.parametrize("length", [1, 40])
def test_run_links_no_garbage(length):
    md = Metadata()
    md.add_targets()
    first = md.do(m.ReserveChunks(length)).first_sequence
    chunks, made = [chunk_id(1, first + at) for at in range(length)], []
    md.do(m.DiscardChunks((chunks[-1],)))
    for ino, chunk in enumerate(chunks, md.do(m.ReserveInodes(length)).first_ino):
        content = (md.extent(chunk, 0, 10),), md.receipts(chunk)
        made.append(step(m.Create(ROOT, ROOT_INODE, b"%d" % ino, 0o644, True, 0, ino, b"", *content), ino))
    outcomes = md.do(m.Steps(tuple(made))).outcomes
    assert [outcome.code for outcome in outcomes] == [0] * (length - 1) + [ChunkNotReserved.code]


@pytest.mark.parametrize("mode", [0o644, 0o4755])
def test_long_replies_end_a_command_at_the_same_step_as_in_0_9_0(mode):
    """Otherwise the nodes of a group would create different files during an upgrade. The numbers are from 0.9.0."""
    md = Metadata()
    md.do(m.SetXattr(ROOT, ROOT_INODE, m.ACL_DEFAULT, ACL))
    inos = range(first := md.do(m.ReserveInodes(256)).first_ino, first + 256)
    made = [step(m.Create(ROOT, ROOT_INODE, b"%d" % ino, mode, True, 0, ino), ino) for ino in inos]
    outcomes = md.do(m.Steps(tuple(made))).outcomes
    assert (len(outcomes), len(outcomes[0].body)) == (185, 177)
