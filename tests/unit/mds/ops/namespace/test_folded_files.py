"""A folded NEW_FILES leaves what its steps leave one by one, or nothing."""

import random
from collections import Counter
from itertools import count

import msgspec
import pytest
from msgspec.structs import replace

from harness.in_process.metadata import ROOT, SECOND_NS, Metadata
from shoalfs.base.errors import StaleReceipt
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.mds import messages as m
from shoalfs.mds.messages import packed_files
from shoalfs.mds.messages.packed_files import DEFERRED, FILE, FOLDED, order_in, packed
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.ops.namespace.file_run import FileRun
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.store import keys, records
from unit.mds.ops.namespace.test_file_run import step

FILES_MAX = 2_000


class Saver:
    """Random steps that all succeed, on few names, as a mount makes them. Equal seeds give equal stores."""

    def __init__(self, seed: int) -> None:
        self.rng, self.md, self.names = random.Random(seed), (md := Metadata()), {}
        md.add_targets()
        self.directories = [ROOT_INODE, md.mkdir(b"d").ino]
        self.inos = count(md.do(m.ReserveInodes(FILES_MAX)).first_ino)
        self.sequences = count(md.do(m.ReserveChunks(FILES_MAX)).first_sequence)
        self.times_ns = count(md.now_ns + 1)
        md.now_ns += SECOND_NS

    def batch(self, length: int) -> list[m.Step]:
        changes = [self.create] * 6 + [self.rename] * 4 + [self.set_attributes] * 2 + [self.link, self.unlink]
        return [(self.rng.choice(changes) if self.names else self.create)(next(self.times_ns)) for _ in range(length)]

    def _name(self) -> tuple[int, bytes]:
        return self.directories[self.rng.random() < 0.1], b"%d" % self.rng.randrange(8 + 2 * len(self.names))

    def _free_name(self) -> tuple[int, bytes]:
        return next(name for name in iter(self._name, None) if name not in self.names)

    def _recent(self) -> tuple[int, bytes]:
        return self.rng.choice([*self.names][-5:])

    def create(self, at_ns: int) -> m.Step:
        self.names[name := self._free_name()] = ino = next(self.inos)
        chunk = chunk_id(1, next(self.sequences))
        content = self.rng.choice([(b"data", (), ()), (b"", (self.md.extent(chunk, 0, 10),), self.md.receipts(chunk))])
        given = m.NewAttributes(None, None, None, at_ns, at_ns, at_ns, at_ns, True)
        return step(m.Create(ROOT, *name, 0o644, True, 0, ino, *content, given), ino, at_ns)

    def rename(self, at_ns: int) -> m.Step:
        old, new = self._recent(), self._name()
        if (replaced := self.names.get(new, 0)) == self.names[old] or (replaced and self.rng.random() < 0.8):
            new, replaced = self._free_name(), 0
        self.names[new] = ino = self.names.pop(old)
        return replace(step(m.Rename(ROOT, *old, *new), ino, at_ns), replaced=replaced)

    def set_attributes(self, at_ns: int) -> m.Step:
        pick = self.rng.choice
        if self.rng.random() < 0.1:  # later files get another group
            ino = pick(self.directories)
            return step(m.SetAttr(ROOT, ino, mode=0o2755, gid=pick([7, 8])), ino, at_ns)
        ino = self.names[self._recent()]
        fields = pick([{"mode": pick([0o600, 0o640])}, {"mtime_ns": pick([5, m.NOW])}, {"atime_ns": 6}, {"uid": 9}])
        return step(m.SetAttr(ROOT, ino, **fields), ino, at_ns)

    def link(self, at_ns: int) -> m.Step:
        ino = self.names[name := self._free_name()] = self.names[self._recent()]
        return step(m.Link(ROOT, ino, *name), ino, at_ns)

    def unlink(self, at_ns: int) -> m.Step:
        return step(m.Unlink(ROOT, *(name := self._recent())), self.names.pop(name), at_ns)

    def send(self, steps, *, folds: bool) -> list[int]:
        """The code of each outcome. Only that of a CREATE has a body."""
        outcomes = self.md.do(m.Steps(tuple(packed(steps, folds=folds)))).outcomes
        for one, outcome in zip(steps, outcomes, strict=False):
            if one.op == m.Op.CREATE and not outcome.code:
                assert msgspec.msgpack.decode(outcome.body, type=m.Created).inode.ino == one.ino
        return [outcome.code for outcome in outcomes]

    def seen(self) -> dict:
        """What programs see, apart from the time of birth."""
        found = {}
        with self.md.store.read() as txn:
            for directory in self.directories:
                for key, _ in txn.range(*keys.under(b"D", directory)):
                    found[directory, keys.name_of(key)] = inodes.load(txn, records.DENTRY.require(txn, key).ino)
            found[()] = inodes.load(txn, ROOT_INODE)
        return {name: replace(one, version=0, data_version=0, next_cookie=0, btime_ns=0) for name, one in found.items()}


def compare(seed: int) -> Counter:
    folded, single, counts = Saver(seed), Saver(seed), Counter()
    for length in (8, 20, 40) * 6:
        steps = folded.batch(length)
        assert steps == single.batch(length)
        if folded.rng.random() + single.rng.random() < 0.5:
            at = max(
                (at for at, one in enumerate(steps) if b"data" not in bytes(one.body) and one.op == m.Op.CREATE),
                default=None,
            )
            if at is not None:
                request = msgspec.msgpack.decode(steps[at].body, type=m.Create)
                stale = tuple(replace(one, target_epoch=99) for one in request.receipts)
                refused = step(replace(request, receipts=stale), steps[at].ino, steps[at].at_ns)
                codes = folded.send([*steps[:at], refused, *steps[at + 1 :]], folds=True)
                applied = codes.count(0)
                assert applied <= at, "a step has passed one that was refused"
                assert single.send(steps[:applied], folds=False) == codes[:applied]
                assert folded.seen() == single.seen(), "no prefix"
                steps, counts["refused"] = steps[applied:], counts["refused"] + 1
        counts.update(b"".join(map(order_in, packed(steps, folds=True))))
        codes = folded.send(steps, folds=True)
        counts["left"] += len(codes) < len(steps)
        assert codes + folded.send(steps[len(codes) :], folds=False) == [0] * len(steps), "a step is refused"
        single.send(steps, folds=False)
        assert folded.seen() == single.seen(), "other files"
    assert not folded.md.findings()
    return counts


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_folded_steps_leave_what_single_ones_do(seed: int):
    counts = compare(seed)
    assert min(counts[FILE], counts[FOLDED], counts[DEFERRED]) > 20, counts
    assert counts["left"] <= 2, "folded steps are seldom sent in vain"


def _files_pass_any_deferred_step(patch):
    patch.setattr(packed_files._Run, "_may_pass", lambda self, row, name: True)


def _a_folded_run_is_applied_in_part(patch):
    def apply_singly(self, files):
        left = packed_files.steps_of(files)
        while left and (applied := self.apply(left, 0)):
            del left[:applied]
        self._sums.progress.outcomes += [msgspec.msgpack.encode(m.Outcome(StaleReceipt.code))] * len(left)
        return True

    patch.setattr(FileRun, "apply_packed", apply_singly)


@pytest.mark.long
@pytest.mark.parametrize("plant", [_files_pass_any_deferred_step, _a_folded_run_is_applied_in_part])
def test_histories_find_a_planted_mistake(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=r"has passed|no prefix|is refused|other files"):
        for seed in range(4):
            compare(seed)


def folded_run(saver: Saver) -> tuple[list[m.Step], m.Step]:
    steps = [saver.create(next(saver.times_ns)) for _ in range(4)]
    steps += [step(m.SetAttr(ROOT, steps[0].ino, mode=0o600), steps[0].ino, next(saver.times_ns))]
    (run,) = packed(steps, folds=True)
    return steps, run


@pytest.mark.parametrize(
    "order", [(0, 0, 0, 1), (0, 0, 0, 0, 0), (0, 0, 0, 0, 3), (0, 0, 0, 0, 2), (0, 0, 0, 0, 2, 2)], ids=str
)
def test_an_order_that_does_not_fit_its_steps_applies_nothing(order):
    saver = Saver(0)
    (_, run), before = folded_run(saver), saver.seen()
    body = (*msgspec.msgpack.decode(run.body)[:2], bytes(order))
    spoiled = replace(run, body=msgspec.Raw(msgspec.msgpack.encode(body)))
    assert not saver.md.do(m.Steps((spoiled, saver.create(next(saver.times_ns))))).outcomes
    assert saver.seen() == before


def test_a_cluster_of_version_16_ignores_the_order_as_its_release_does():
    md = (saver := Saver(0)).md
    with md.store.write() as txn:
        records.FORMAT.store(txn, keys.FORMAT, replace(md.machine._format, cluster_version=16))
    md.machine = Machine(md.store, OnDamage.STOP)
    assert len(md.do(m.Steps((folded_run(saver)[1],))).outcomes) == 4
