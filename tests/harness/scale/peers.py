"""Invented chunkservers and mounts. Each has a connection of its own and speaks the real protocol, as often as a real
one. A disk is a list of chunk numbers, and makes copies at once."""

import bisect
import contextlib
import dataclasses
import random
from array import array

import msgspec
import trio

from harness.scale import files
from shoalfs.base.errors import DeadlineExceeded, Overloaded, Retry, ShoalError, from_wire
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import HEARTBEAT_MS, SESSION_RENEWALS_PER_TTL
from shoalfs.base.method import Message
from shoalfs.chunkserver.heartbeat.agent import BEAT_MS_MIN
from shoalfs.chunkserver.heartbeat.report_state import Condition, ReportState
from shoalfs.chunkserver.server import HEARTBEAT_TIMEOUT_MS
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.session import caches_nothing
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

DISKS_PER_SERVER = 12
CAPACITY_BYTES = 1 << 44
LEASED_FILES = 100  # of each mount
DF_S = 15  # as a monitor asks


class MapHead(Message, frozen=True):
    """A thousand maps do not fit one process: a mount gets all of it, and keeps the epoch."""

    cluster_id: bytes
    epoch: int


_GET_MAP = dataclasses.replace(m.GET_MAP, reply=MapHead)


async def mutate(leader, op, request, reply):
    """Outside of a session."""
    command = m.Command(0, 0, op, msgspec.Raw(msgspec.msgpack.encode(request)))
    (outcome,) = (await leader.call(m.MUTATE, m.Mutate(0, (command,)))).body.outcomes
    if outcome.code:
        raise from_wire(outcome.code, outcome.text)
    return msgspec.msgpack.decode(outcome.body, type=reply)


class Disk:
    def __init__(self, uuid):
        self.uuid = uuid
        self.id = 0
        self.failed = ""
        self.chunks = array("Q")  # in rising order

    def has(self, chunk):
        at = bisect.bisect_left(self.chunks, chunk)
        return at < len(self.chunks) and self.chunks[at] == chunk

    def condition(self, part):
        listed, count = (), len(self.chunks)
        if part is not None:
            at = bisect.bisect_right(self.chunks, part.after)
            listed = tuple(self.chunks[at : at + part.chunks_max])
        hashes = b"".join(map(files.hash_of, listed))
        return Condition(CAPACITY_BYTES, count * files.CHUNK_BYTES, count, self.failed, part, listed, hashes)


class Server:
    def __init__(self, number, racks):
        self.node, self.rack = f"server-{number}", f"rack-{number % racks}"
        self.address = f"tcp:{self.node}:7500"
        self.disks = [Disk((number * DISKS_PER_SERVER + n + 1).to_bytes(16, "big")) for n in range(DISKS_PER_SERVER)]
        self.scope = trio.CancelScope()

    def registration(self, disk):
        return m.RegisterTarget(disk.uuid, self.node, self.address, CAPACITY_BYTES, self.rack)

    async def run(self, addresses):
        """Until ``scope`` is cancelled; as chunkserver/heartbeat/agent.py."""
        state = ReportState(self.node, [disk.uuid for disk in self.disks])
        with trio.CancelScope() as self.scope:
            async with open_network(Carriers.standard(None), Hello(role=m.CHUNKSERVER, name=self.node)) as network:
                leader = LeaderFinder(network, addresses, HEARTBEAT_TIMEOUT_MS)
                await trio.sleep(random.Random(self.node).random())
                while True:
                    began = trio.current_time()
                    try:
                        await self._register(leader, state, began + HEARTBEAT_MS / 1000)
                        await self._beat(leader, state)
                    except ShoalError as error:
                        if error.retry is Retry.NEVER:
                            raise
                    await trio.sleep(BEAT_MS_MIN / 1000)
                    pause_ms = min(state.pause_ms, state.results_pause_ms) if state.has_results else state.pause_ms
                    await trio.sleep_until(began + pause_ms / 1000)

    async def _register(self, leader, state, until):
        with contextlib.suppress(Overloaded, DeadlineExceeded):
            for disk in self.disks:
                if not state.is_registered(disk.uuid) and not disk.failed and trio.current_time() < until:
                    request = self.registration(disk)
                    target = (await mutate(leader, m.Op.REGISTER_TARGET, request, m.TargetRegistered)).target
                    state.registered(disk.uuid, target.id, target.epoch)
                    disk.id = target.id

    async def _beat(self, leader, state):
        sent = self.heartbeat(state)
        if sent.targets:
            self.obey(state, sent, (await leader.call(m.HEARTBEAT, sent)).body)

    def heartbeat(self, state):
        disks = {disk.uuid: disk for disk in self.disks if state.is_registered(disk.uuid)}
        parts = {uuid: state.next_part(uuid) for uuid in disks if state.wants_inventory(uuid)}
        return state.heartbeat({uuid: disk.condition(parts.get(uuid)) for uuid, disk in disks.items()}, is_idle=True)

    def obey(self, state, sent, reply):
        disks = {disk.uuid: disk for disk in self.disks}
        state.answered(sent, reply)
        for uuid, disk in disks.items():
            while orders := state.begin_copies(uuid):
                for order in orders:
                    if not disk.has(order.chunk):
                        bisect.insort(disk.chunks, order.chunk)
                state.end_copies(uuid, orders, [order.chunk for order in orders])
            if doomed := state.begin_deleting(uuid):
                for chunk in filter(disk.has, doomed):
                    del disk.chunks[bisect.bisect_left(disk.chunks, chunk)]
                state.end_deleting(uuid, doomed)


class Mount:
    """``term``: of the leader that knows its leases. ``lost``: why it has no session."""

    def __init__(self, number, file_count):
        self.name = f"mount-{number}"
        self._chance = random.Random(number)
        self._items = tuple((ROOT_INODE, files.name_of(n % file_count)) for n in range(LEASED_FILES))
        self.term = self.map_epoch = 0
        self.lost = ""

    async def run(self, addresses, within_s):
        await trio.sleep(self._chance.random() * within_s)
        hello = Hello(role=m.CLIENT, name=self.name)
        async with open_network(Carriers.standard(None), hello, caches_nothing()) as network:
            leader = LeaderFinder(network, addresses)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(leader.watch)
                try:
                    await self._live(leader)
                except ShoalError as error:
                    self.lost = f"{self.name}: {error!r}"
                nursery.cancel_scope.cancel()

    async def _live(self, leader):
        """As mds/client/session.py."""
        request = m.OpenSession(self._chance.randbytes(16), self.name, wants_map=False)
        opened = await mutate(leader, m.Op.OPEN_SESSION, request, m.SessionOpened)
        usual_ms, term, opens = opened.ttl_ms // SESSION_RENEWALS_PER_TTL, 0, None
        df_at = trio.current_time() + self._chance.random() * DF_S
        while True:
            sent = trio.current_time()
            renew = m.Renew(opened.session, opens, (), term, (), self.map_epoch)
            renewed = (await leader.call(m.RENEW, renew, usual_ms)).body
            term, opens = renewed.term, () if renewed.want_opens else None
            if renewed.want_opens:
                continue
            if renewed.map_update is not None:
                self.map_epoch = renewed.map_update.epoch
            if renewed.map_epoch > self.map_epoch:
                self.map_epoch = (await leader.call(_GET_MAP, m.GetMap(self.map_epoch))).body.epoch
            if term != self.term:
                await leader.call(m.LOOKUP_MANY, m.LookupMany(m.ROOT_CREDENTIALS, self._items, session=opened.session))
                self.term = term
            if sent >= df_at:
                df_at += DF_S
                await leader.call(m.STATFS, m.StatFs())
            with trio.move_on_at(sent + (renewed.pause_ms or usual_ms) / 1000):
                await leader.wait_doubtful()
