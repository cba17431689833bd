"""Simulated mounts send recorded requests, with chunks and receipts of simulated disks, to real metadata nodes."""

import itertools
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.commits.recording import Link, Request, lengths_in
from bench.metadata.leader import REQUEST, START_S, WHO, Client, busy_ns, certify, context_of, find_leader, start_nodes
from msgspec import Raw, Struct
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from shoalfs.base.checksum import CHUNK_HASH_BYTES, chunk_hash
from shoalfs.base.fragments import fragment_hash
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.base.limits import CHUNK_RANGE_MAX, INODE_RANGE_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.cluster.placement import PGS_PER_TARGET

POOLS = {"3 copies": m.CreatePool("copies", 3), "8+3": m.CreatePool("coded", 11, 8)}
SERVERS, DISKS_EACH = 20, 12
_CAPACITY_BYTES = 1 << 46
_RENEWAL_S = 4


class Result(NamedTuple):
    written_bytes: int
    store_bytes: int  # by which the pages in use have grown
    thread_s: float
    wall_s: float


class Outcomes(Struct, array_like=True):
    """The beginning of :class:`Mutated`."""

    index: int
    outcomes: list[m.Outcome]


class Mount:
    """Encodes its requests beforehand, so that sending them costs less than answering."""

    def __init__(self, client: Client, directory: int, groups: list[m.PlacementGroup], is_coded: bool) -> None:
        self.client, self._directory, self._groups, self._is_coded = client, directory, groups, is_coded
        chunks = client.change(m.Op.RESERVE_CHUNKS, m.ReserveChunks(CHUNK_RANGE_MAX), m.ChunksReserved)
        inodes = client.change(m.Op.RESERVE_INODES, m.ReserveInodes(INODE_RANGE_MAX), m.InodesReserved)
        client.call(m.LEASE_WRITE, m.LeaseWrite(client.session, directory))
        client.renew()
        self._sequences, self._inos = itertools.count(chunks.first_sequence), itertools.count(inodes.first_ino)
        self._chance, self._renewed_s = random.Random(client.session), time.monotonic()
        self._files: dict[int, int] = {}
        self._calls: list[tuple] = []

    def plan(self, requests: list[Request]) -> None:
        """A part of a recording. Files that were created before that part are created now."""
        self._files, session = {}, self.client.session
        for request in requests:
            if request.commands:
                commands = tuple(itertools.starmap(self._command, enumerate(request.commands, 1)))
                steps = [len(one) if isinstance(one, list) else 0 for one in request.commands]
                self._calls.append((m.MUTATE, m.Mutate(session, commands), steps))
            elif request.lease:
                lease = replace(request.lease, session=session, ino=self._existing(request.lease.ino))
                self._calls.append((m.LEASE_WRITE, lease, ()))
            elif inos := tuple(filter(None, map(self._files.get, request.released))):
                self._calls.append((m.RELEASE, m.Release(session, inos), ()))

    def send(self) -> None:
        for method, request, steps in self._calls:
            self.keep_session()
            reply = self.client.call(method, request)
            for outcome, count in zip(decode(reply, type=Outcomes).outcomes if steps else (), steps, strict=True):
                assert not outcome.code, outcome
                applied = decode(outcome.body, type=m.Stepped).outcomes if count else ()
                assert [one.text for one in applied] == [""] * count, applied[-1:]

    def keep_session(self) -> None:
        if time.monotonic() > self._renewed_s + _RENEWAL_S:
            self._renewed_s = time.monotonic()
            self.client.renew()

    def _command(self, slot: int, shape: Link | list[Link]) -> m.Command:
        if isinstance(shape, Link):
            return m.command_of(*self._link(shape), slot, len(self._calls) + 1)
        steps = (m.Step(op, Raw(encode(one)), one.ino, at_ns=time.time_ns()) for op, one in map(self._link, shape))
        return m.command_of(m.Op.STEPS, m.Steps(self.client.as_sent([*steps])), slot, len(self._calls) + 1)

    def _existing(self, file: int) -> int:
        if file not in self._files:
            self.client.change(*self._link(Link(file, True, [])))
        return self._files[file]

    def _link(self, link: Link) -> tuple[m.Op, m.Create | m.CommitExtents]:
        extents, receipts = [], []
        for offset, length in link.extents:
            group = self._chance.choice(self._groups)
            chunk = chunk_id(group.id, next(self._sequences))
            hashes = self._chance.randbytes(CHUNK_HASH_BYTES * len(group.targets))
            whole, fragments = chunk_hash(hashes), hashes if self._is_coded else b""
            extents.append(m.Extent(offset, length, chunk, 0, length, whole, fragments))
            for place, target in enumerate(group.targets):
                receipts.append(m.Receipt(chunk, target, 1, True, fragment_hash(fragments, place) or whole))
        if not link.creates:
            ino = self._existing(link.file)
            return m.Op.COMMIT_EXTENTS, m.CommitExtents(ino, extents, receipts, durable=True, is_promised=True)
        ino = self._files[link.file] = next(self._inos)
        contents = {"extents": extents, "receipts": receipts, "attributes": link.attributes}
        return m.Op.CREATE, m.Create(WHO, self._directory, b"%012d" % ino, 0o644, True, ino=ino, **contents)


class Cluster:
    def __init__(self, stack: ExitStack, shoal: Path, root: Path, nodes: int, first_node: int = 1) -> None:
        self._context = certify(root)
        pids = start_nodes(stack, shoal, root, nodes, first_node)
        self._node, first = find_leader(self._context, root, nodes, first_node)
        first.end_session()
        self.pid, self._root = pids[self._node], root
        self.followers = [pid for pid in pids.values() if pid != self.pid]
        self._reports: dict[str, list[m.TargetReport]] = {f"server-{number}": [] for number in range(SERVERS)}
        stopped = threading.Event()
        self._beating = stack.enter_context(ThreadPoolExecutor(1)).submit(self._beat, stopped)
        stack.callback(stopped.set)
        self.operator().change(m.Op.SET_UPKEEP, m.Upkeep(rebalance_paused=True), object)
        self._register()
        for _ in range(2 * START_S):
            self._map = self.status().map
            if len(self._map.groups) >= len(self._map.pools) * len(self._map.targets) * PGS_PER_TARGET:
                return
            time.sleep(1)
        sys.exit(f"the pools have not got their placement groups:\n{(root / 'log').read_text()[-2000:]}")

    def client(self) -> Client:
        return Client(self._context, self._node)

    def groups(self, pool: str) -> list[m.PlacementGroup]:
        (pool_id,) = (one.id for one in self._map.pools if one.name == pool)
        return [group for group in self._map.groups if group.pool == pool_id]

    def operator(self) -> Client:
        return Client(context_of(self._root, "operator"), self._node, role=m.ADMIN)

    def _server(self) -> Client:
        return Client(context_of(self._root, "storage"), self._node, role=m.CHUNKSERVER)

    def status(self) -> m.MdsStatus:
        return decode(self.operator().call(m.STATUS, m.GetStatus()), type=m.MdsStatus)

    def _register(self) -> None:
        """The pools come early, because each further disk brings its groups at once."""
        client = self._server()
        for disk in range(DISKS_EACH):
            for name, reports in self._reports.items():
                request = m.RegisterTarget(random.randbytes(16), name, f"unix:{self._root}/{name}", _CAPACITY_BYTES)
                target = client.change(m.Op.REGISTER_TARGET, request, m.TargetRegistered).target
                reports.append(m.TargetReport(target.id, target.epoch, _CAPACITY_BYTES, 0, 0))
            for pool in POOLS.values() if disk == 2 else ():
                self.operator().change(m.Op.CREATE_POOL, pool, object)

    def _beat(self, stopped: threading.Event) -> None:
        """Send the targets' heartbeats every second, each with the deletions that the last one has brought.

        They have no inventories, so that the leader compares and repairs nothing.
        """
        client, ordered = self._server(), {}
        while not stopped.wait(1):
            for name, reports in self._reports.items():
                done = tuple(replace(one, deleted=ordered.pop(one.target, ())) for one in reports)
                client.send(REQUEST, m.Heartbeat(name, done), m.HEARTBEAT.number)
            for _ in self._reports:
                ordered |= {one.target: one.delete for one in decode(client.receive(), type=m.HeartbeatReply).orders}

    def directories(self, pool: str, count: int) -> tuple[int, list[int]]:
        """A new one in this pool, and so many below it."""
        client = self.client()
        top = client.change(m.Op.MKDIR, m.Mkdir(WHO, ROOT_INODE, b"%d" % client.session, 0o755)).inode.ino
        client.change(m.Op.SETXATTR, m.SetXattr(WHO, top, b"trusted.shoal.pool", pool.encode()))
        below = [client.change(m.Op.MKDIR, m.Mkdir(WHO, top, b"%d" % at, 0o755)).inode.ino for at in range(count)]
        client.end_session()
        return top, below

    def replay(self, shares: list[list[list[Request]]], pool: m.CreatePool, *, has_quota: bool) -> Result:
        """Have simulated mounts send recordings at once, and measure the leader.

        ``shares`` has the parts of each mount.
        """
        top, directories = self.directories(pool.name, len(shares))
        account, mounts = m.Account(m.AccountKind.DIRECTORY, top), list[Mount]()
        if has_quota:
            self.operator().change(m.Op.SET_QUOTA, m.SetQuota(account, m.Limits(size_bytes=1 << 60)), object)
        for directory, parts in zip(directories, shares, strict=True):
            mounts.append(Mount(self.client(), directory, self.groups(pool.name), pool.data > 1))
            for part in parts:
                mounts[-1].plan(part)
            for mount in mounts:
                mount.keep_session()
        before_bytes, before_ns, began_s = self.status().store.used_bytes, busy_ns(self.pid), time.monotonic()
        with ThreadPoolExecutor(len(mounts)) as threads:
            list(threads.map(Mount.send, mounts))
        thread_s, wall_s = (busy_ns(self.pid) - before_ns) / 1e9, time.monotonic() - began_s
        for mount in mounts:
            mount.client.end_session()  # with its recorded replies
        store_bytes = self.status().store.used_bytes - before_bytes
        if has_quota:
            self.operator().change(m.Op.REMOVE_QUOTA, m.RemoveQuota(account), object)
        assert not self._beating.done(), self._beating.exception()
        return Result(sum(sum(lengths_in(part)) for parts in shares for part in parts), store_bytes, thread_s, wall_s)


def deal(requests: list[Request], mounts: int, chunks: int) -> list[list[list[Request]]]:
    """Divide the recorded requests among the mounts.

    Each mount goes on where the one before it ended, for at least so many chunks, so that all parts of the recording
    count alike. A mount that reaches the end begins another part, with new files.
    """
    shares, numbered = [], itertools.cycle(enumerate(requests))
    for _ in range(mounts):
        parts, left = [[]], chunks
        while left > 0:
            number, request = next(numbered)
            if not number:
                parts.append([])
            parts[-1].append(request)
            left -= len(lengths_in([request]))
        shares.append(parts)
    return shares
