"""The metadata service of the worlds of leases: one log that never forgets, with a leader that the world appoints, and
on each node the real service with its leases, its batcher, its duties and its state machine. Virtual time."""

import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.memory_store import MemoryStore
from harness.in_process.metadata import CLUSTER, LAYOUT, POOLS
from harness.native import compiled_part
from shoalfs.base.errors import NotLeader, PeerUnreachable
from shoalfs.mds import messages as m
from shoalfs.mds.client import leader_finder as leader_module
from shoalfs.mds.client import session as client_module
from shoalfs.mds.leader.background_jobs import BackgroundJobs
from shoalfs.mds.leader.background_plan import BackgroundPlan, Clock
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.service import LeaderState, MdsService
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.messages import space
from shoalfs.mds.messages.membership import WHO_LEADS, LeaderIs, WhoLeads
from shoalfs.mds.model.store_format import Layout, format_store
from shoalfs.mds.ops.log_entry import decode_entry, encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.raft.interfaces import Proposed
from shoalfs.mds.readers.service import ReaderService
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Call, Service
from shoalfs.transport.wire.session import PROTOCOL_VERSION, Hello
from sim.broken import Broken
from sim.kernel.device import patch_process

TTL_MS = 4_000
NODES = (1, 2)
ADDRESSES = [f"memory:mds{node}" for node in NODES]


@dataclass(eq=False)
class _Waiting:
    """An entry that is proposed and not applied."""

    entry: bytes
    due: float
    lost: trio.Event = field(default_factory=trio.Event)


class Group:
    """One log, one machine, and who leads. ``truth`` is told after each entry is applied."""

    def __init__(self, chance: random.Random, truth: Callable[[], None], layout: Layout = LAYOUT) -> None:
        self.chance, self._truth = chance, truth
        self.store = MemoryStore()
        format_store(self.store, CLUSTER, POOLS, layout)
        self.machine = Machine(self.store, OnDamage.STOP)
        self.leader, self.term = 0, 0
        self.services: dict[int, MdsService] = {}
        self.states: dict[int, LeaderState] = {}
        self._in_flight: deque[_Waiting] = deque()

    def apply(self, entry: bytes) -> tuple[int, Any]:
        """Command by command, so that what is true between two of them is known as well."""
        decoded, outcomes = decode_entry(entry), []
        for command in decoded.commands:
            index, one = self.machine.applied_index + 1, encode_entry(decoded.now_ns, [command])
            outcomes += self.machine.apply([(index, self.term, one)])[0]
            self._truth()
        return self.machine.applied_index, outcomes

    def append(self, entry: bytes) -> _Waiting:
        self._in_flight.append(_Waiting(entry, trio.current_time() + self.chance.choice((0.0005, 0.002, 0.02))))
        return self._in_flight[-1]

    async def commit(self, waiting: _Waiting, done: Proposed) -> None:
        """Applied after a while, in the order in which they were appended."""
        while not waiting.lost.is_set():
            if self._in_flight[0] is waiting and trio.current_time() >= waiting.due:
                done(self.apply(self._in_flight.popleft().entry))
                return
            with trio.move_on_after(0.0005):
                await waiting.lost.wait()
        done(PeerUnreachable("leadership was lost"))

    def depose(self) -> None:
        """The leader is none any more. What it had proposed is applied, up to some point, before the next one leads."""
        self.leader = 0
        kept = self.chance.randint(0, len(self._in_flight))
        for number, waiting in enumerate(self._in_flight):
            if number < kept:
                self.apply(waiting.entry)
            waiting.lost.set()
        self._in_flight.clear()

    def elect(self, node: int) -> None:
        self.leader = node
        self.term += 1


class Log:
    """What one node sees of the group."""

    nursery: trio.Nursery

    def __init__(self, group: Group, node: int) -> None:
        self._group, self.node = group, node

    def begin_proposal(self, entry: bytes, done: Proposed) -> None:
        if not self.may_serve_reads():
            raise NotLeader(self.leader_address())
        self.nursery.start_soon(self._group.commit, self._group.append(entry), done)

    def may_serve_reads(self) -> bool:
        return self._group.leader == self.node

    async def read_barrier(self) -> None:
        await trio.lowlevel.checkpoint()
        if not self.may_serve_reads():
            raise NotLeader(self.leader_address())

    def leader_address(self) -> str:
        return f"memory:mds{self._group.leader}" if self._group.leader else ""

    def serves_reads_in(self, term: int) -> bool:
        return self.may_serve_reads() and self.term_as_leader() == term

    def term_as_leader(self) -> int:
        return self._group.term if self.may_serve_reads() else 0


# --- a node ---
async def serve_node(group: Group, fabric: MemoryFabric, node: int, *, task_status: trio.TaskStatus[None]) -> None:
    """One metadata node, until cancelled, which is as a crash: what it remembers is gone."""
    log, service = Log(group, node), Service()
    hello = Hello(PROTOCOL_VERSION, CLUSTER, m.MDS, f"mds{node}")
    batcher = GroupCommit(log, _now_ns)
    state = LeaderState(SessionTable(TTL_MS))
    metadata = MdsService(group.store, log, batcher, state, _now_ms)
    metadata.install(service)
    ReaderService(group.store.read).install(service)
    group.services[node], group.states[node] = metadata, state

    async def who_leads(call: Call, request: WhoLeads, payload: memoryview) -> LeaderIs:
        return LeaderIs(log.leader_address(), group.term)

    async def make_room(call: Call, request: space.MakeRoom, payload: memoryview) -> space.RoomOutlook:
        return space.RoomOutlook(0, is_freeing=False)  # nothing deletes chunks here

    async def get_room(call: Call, request: space.GetRoom, payload: memoryview) -> space.PossibleRoom:
        return space.PossibleRoom(0)

    service.add(WHO_LEADS, who_leads)
    service.add(space.MAKE_ROOM, make_room)
    service.add(space.GET_ROOM, get_room)
    clock = Clock(_now_ms, lambda: 0)
    rounds = BackgroundPlan(group.store, state, clock, grace_ms=1_000_000_000, out_ms=1_000_000_000)
    duties = BackgroundJobs(rounds, log, batcher, state)
    async with trio.open_nursery() as nursery:
        log.nursery = nursery
        nursery.start_soon(metadata.run)
        nursery.start_soon(batcher.run)
        nursery.start_soon(duties.run)
        await nursery.start(serve, Carriers(fabric), f"memory:mds{node}", service, hello)
        task_status.started()


# --- a history ---
async def end_after(seconds: float, scope: trio.CancelScope, kinds: Sequence[str], counts: Counter[str]) -> None:
    """A history that is meant to have faults of these kinds goes on until it has met one."""
    faults = set(kinds) - {"none"}
    await trio.sleep(seconds)
    while faults and not any(counts[kind] for kind in faults):
        await trio.sleep(seconds / 2)
    scope.cancel()


def _now_ns() -> int:
    return int(trio.current_time() * 1e9)


def _now_ms() -> int:
    return int(trio.current_time() * 1000)


def run_history(seed: int, main: Callable[[], Any]) -> Any:
    """Run ``main`` in virtual time, with all chance from the seed, and return its result. Raises Broken."""
    with pytest.MonkeyPatch.context() as patch:
        patch_process(patch)
        patch.setattr(client_module, "boot_time", trio.current_time)
        patch.setattr(client_module, "boot_ns", _now_ns)
        patch.setattr(client_module, "wall_ns", _now_ns)
        patch.setattr(compiled_part, "time", SimpleNamespace(time_ns=_now_ns))
        # trio shuffles the tasks that are ready; here the seed does (its own tests do the same).
        patch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.setattr(trio._core._run, "_r", random.Random(seed))
        patch.setattr(leader_module, "random", random.Random(seed))
        try:
            return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        except BaseExceptionGroup as group:
            broken = group.subgroup(Broken)
            if broken is None:
                raise
            while isinstance(broken, BaseExceptionGroup):
                broken = broken.exceptions[0]
            raise broken from None
