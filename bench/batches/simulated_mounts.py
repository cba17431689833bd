"""Simulated mounts send batches of steps as real ones do, with the requests for leases before and after them."""

import itertools
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from bench.commits.replay import Cluster, Outcomes
from bench.metadata.leader import REQUEST, START_S, WHO, Client, busy_ns
from msgspec import Raw
from msgspec.msgpack import decode, encode

from shoalfs.base.checksum import CHUNK_HASH_BYTES
from shoalfs.base.ids import chunk_id
from shoalfs.base.limits import COMMAND_BYTES_MAX, COMMAND_OVERHEAD_BYTES, INLINE_BYTES_DEFAULT, KIB
from shoalfs.fs.pending.queue.change_queue import step_of
from shoalfs.mds import messages as m
from shoalfs.mds.client.slots import STEPS_SLOTS

_PART_FILES = 7  # of 110 KiB in one group: the smallest part of a mount whose chunkservers keep up
_CLAIMED_TOGETHER = 4  # as by four programs on the mount
_POOL = "copies"


class Row(NamedTuple):
    """``work``: the method of :class:`Mount` that is measured. ``batches``: their sizes; empty: as recorded."""

    work: str
    file_bytes: int
    nodes: int = 1
    batches: Sequence[int] = ()
    has_quota: bool = False  # and random names
    is_shared: bool = False  # all mounts claim names in one directory


ROWS = {
    "chunks": Row("create", 110 * KIB, nodes=3),
    "quota": Row("create", 110 * KIB, batches=(40,), has_quota=True),
    "inline": Row("create", 4 * KIB, nodes=3),
    "removals": Row("remove", 110 * KIB),
    "single": Row("create", 4 * KIB, batches=(1,)),
    "renames": Row("rename", 110 * KIB),
    "claims": Row("create", 4 * KIB, is_shared=True),
    "create-rename": Row("create_and_rename", 4 * KIB),
    "create-unlink": Row("create_and_unlink", 4 * KIB),
}


class Mount:
    """Encodes its requests beforehand, so that sending them costs less than answering."""

    def __init__(self, client: Client, row: Row, directory: int, groups: list[m.PlacementGroup], files: int) -> None:
        self.client, self._row, self._directory, self._groups = client, row, directory, groups
        self._chance, self._numbers = random.Random(directory), itertools.count(1)
        first_ino = client.change(m.Op.RESERVE_INODES, m.ReserveInodes(files), m.InodesReserved).first_ino
        first = client.change(m.Op.RESERVE_CHUNKS, m.ReserveChunks(files), m.ChunksReserved).first_sequence
        self._sequences = itertools.count(first)
        self._names = {
            ino: b"%016x.jpg" % (self._chance.getrandbits(64) if row.has_quota else ino)
            for ino in range(first_ino, first_ino + files)
        }
        self._calls: list[tuple[int, list[Raw], list[int]]] = []  # requests that travel at once, and counts of steps
        client.renew()
        if not row.is_shared:
            client.call(m.LEASE_WRITE, m.LeaseWrite(client.session, directory))

    def create(self) -> None:
        session, is_shared = self.client.session, self._row.is_shared
        for inos in self._batches():
            claims = [m.ClaimedName(self._directory, self._names[ino], 0, ino) for ino in inos if is_shared]
            for some in itertools.batched(claims, _CLAIMED_TOGETHER, strict=False):
                self._add(m.LOOKUP, *(m.Lookup(WHO, one.parent, one.name, session, claim=one.serial) for one in some))
            self._steps(list(self._creates(inos)))
            self._add(m.RELEASE, m.Release(session, inos, tuple(claims)))

    def rename(self) -> None:
        self._change(self._rename)

    def remove(self) -> None:
        self._change(self._unlink)

    def create_and_rename(self) -> None:
        self._alternate(self._rename)

    def create_and_unlink(self) -> None:
        self._alternate(self._unlink)

    def _change(self, step_for: Callable[[int], m.Step]) -> None:
        for inos in self._batches():
            self._add(m.LEASE_FREE, m.LeaseFree(self.client.session, (), inos))
            self._steps(list(map(step_for, inos)))
            self._add(m.RELEASE, m.Release(self.client.session, inos))

    def _alternate(self, step_for: Callable[[int], m.Step]) -> None:
        for inos in self._batches():
            self._steps([step for create in self._creates(inos) for step in (create, step_for(create.ino))])
            self._add(m.RELEASE, m.Release(self.client.session, inos))

    def _batches(self) -> Iterator[tuple[int, ...]]:
        inos, sizes = iter(self._names), itertools.cycle(self._chance.sample(self._row.batches, len(self._row.batches)))
        steps_each = 2 if "_and_" in self._row.work else 1
        while batch := tuple(itertools.islice(inos, max(1, next(sizes) // steps_each))):
            yield batch

    def _creates(self, inos: Sequence[int]) -> Iterator[m.Step]:
        size_bytes, chance = self._row.file_bytes, self._chance
        for part in itertools.batched(inos, _PART_FILES, strict=False):
            group = chance.choice(self._groups)
            for ino in part:
                now_ns = time.time_ns()
                dated = {"claimed_ns" if self._row.is_shared else "directory_ns": now_ns}
                given = m.NewAttributes(None, None, None, now_ns, now_ns, now_ns, is_closed=True, **dated)
                if is_inline := size_bytes <= INLINE_BYTES_DEFAULT:
                    contents = chance.randbytes(size_bytes), (), ()
                else:
                    chunk, digest = chunk_id(group.id, next(self._sequences)), chance.randbytes(CHUNK_HASH_BYTES)
                    receipts = tuple(m.Receipt(chunk, target, 1, True, digest) for target in group.targets)
                    contents = b"", (m.Extent(0, size_bytes, chunk, 0, size_bytes, digest),), receipts
                request = m.Create(WHO, self._directory, self._names[ino], 0o666, True, 0o22, ino, *contents, given)
                yield step_of(m.Op.CREATE, request, ino, now_ns if is_inline else None)

    def _rename(self, ino: int) -> m.Step:
        old, new = (self._directory, self._names[ino]), (self._directory, self._names[ino] + b".new")
        return step_of(m.Op.RENAME, m.Rename(WHO, *old, *new), ino, time.time_ns())

    def _unlink(self, ino: int) -> m.Step:
        return step_of(m.Op.UNLINK, m.Unlink(WHO, self._directory, self._names[ino]), ino, time.time_ns())

    def _steps(self, steps: list[m.Step]) -> None:
        most = COMMAND_BYTES_MAX // (max(len(step.body) for step in steps) + COMMAND_OVERHEAD_BYTES) - 1
        for parts in itertools.batched(itertools.batched(steps, most, strict=False), len(STEPS_SLOTS), strict=False):
            commands, number, after = [], next(self._numbers), None
            for slot, part in enumerate(parts, 1):  # the client itself uses the slot 0
                commands.append(m.command_of(m.Op.STEPS, m.Steps(self.client.as_sent([*part]), after), slot, number))
                after = slot, number, len(part)
            self._add(m.MUTATE, m.Mutate(self.client.session, tuple(commands)), steps=[*map(len, parts)])

    def _add(self, method, *requests, steps: Sequence[int] = ()) -> None:
        self._calls.append((method.number, [Raw(encode(request)) for request in requests], [*steps]))

    def share(self) -> None:
        """Ask for the directory until the leader shares it. Lookups claim names only after a CLAIM."""
        session = self.client.session
        for _ in range(100):
            reply = self.client.call(m.LEASE_WRITE, m.LeaseWrite(session, self._directory))
            if decode(reply, type=m.WriteLeased).is_shared:
                self.client.call(m.CLAIM, m.Claim(WHO, session, m.ClaimedName(self._directory, b"%d" % session, 0, 1)))
                return
            time.sleep(0.02)
        sys.exit("the leader has not shared the directory")

    def send(self) -> None:
        calls, self._calls = self._calls, []
        for method, requests, steps in calls:
            for request in requests:
                self.client.send(REQUEST, request, method)
            replies = [self.client.receive() for _ in requests]
            for outcome, count in zip(decode(replies[0], type=Outcomes).outcomes if steps else (), steps, strict=True):
                applied = () if outcome.code else decode(outcome.body, type=m.Stepped).outcomes
                assert len(applied) == count and not applied[-1].code, (outcome.text, applied[-1:])  # noqa: PT018 - no test


def _together(mounts: list[Mount], work: Callable[[Mount], None]) -> None:
    """A mount that is done goes on renewing, and so answers recalls."""
    are_done, ended = threading.Event(), itertools.count(1)

    def run(mount: Mount) -> None:
        try:
            work(mount)
        finally:
            if next(ended) == len(mounts):
                are_done.set()
        while not are_done.wait(0.1):
            mount.client.renew()

    for mount in mounts:
        mount.client.renew()
    with ThreadPoolExecutor(len(mounts)) as threads:
        list(threads.map(run, mounts))


def _wait_deleted(cluster: Cluster) -> None:
    """Garbage is due as soon as all of it is there."""
    operator = cluster.operator()
    for field in ("orphans", "garbage_chunks"):
        for _ in range(4 * START_S):
            time.sleep(0.5)
            if not getattr(decode(operator.call(m.STATUS, m.GetStatus()), type=m.MdsStatus), field):
                break
        else:
            sys.exit(f"the leader still has {field}")
        operator.change(m.Op.SET_UPKEEP, m.Upkeep(deletions_due_ns=m.NOW), object)


def cost_us(cluster: Cluster, row: Row, count: int, files: int) -> float:
    """Have so many mounts do a row's work at once. Returns the time of the leader's thread for each file."""
    operator, files = cluster.operator(), min(files, 200 * max(row.batches))
    operator.change(m.Op.SET_UPKEEP, m.Upkeep(brake_percent=100, trash_retention_ms=0), object)
    top, directories = cluster.directories(_POOL, 1 if row.is_shared else count)
    account, groups = m.Account(m.AccountKind.DIRECTORY, top), cluster.groups(_POOL)
    if row.has_quota:
        operator.change(m.Op.SET_QUOTA, m.SetQuota(account, m.Limits(size_bytes=1 << 60)), object)
    mounts = [Mount(cluster.client(), row, directories[at % len(directories)], groups, files) for at in range(count)]
    if not row.work.startswith("create"):
        _together(mounts, lambda mount: (mount.create(), mount.send()))
    _together(mounts, getattr(Mount, row.work))
    if row.is_shared:
        _together(mounts, Mount.share)
    before_ns = busy_ns(cluster.pid)
    _together(mounts, Mount.send)
    if row.work.endswith(("remove", "unlink")):
        _wait_deleted(cluster)
    spent_ns = busy_ns(cluster.pid) - before_ns
    for mount in mounts:
        mount.client.end_session()
    if row.has_quota:
        operator.change(m.Op.REMOVE_QUOTA, m.RemoveQuota(account), object)
    return spent_ns / (count * files) / 1_000
