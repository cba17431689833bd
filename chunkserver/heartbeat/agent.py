"""Sends heartbeats about the targets, every HEARTBEAT_MS or when the leader says, and carries out its orders.

All decisions are in :mod:`~shoalfs.chunkserver.heartbeat.report_state`. This module does what takes time: calls,
deletions, copies. No target waits for the disk of another: each has tasks of its own that query it, verify it and
delete from it, and its own share of the copies (copier.py).

A heartbeat is sent early when most ordered copies are done, or when the metadata service waits for an inventory. While
the service cannot be reached, the server goes on serving its chunks, and this module goes on trying.
"""

import logging
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

import msgspec
import trio

from shoalfs.base.errors import (
    DeadlineExceeded,
    NotAllowed,
    Overloaded,
    ProtocolViolation,
    ShoalError,
    TargetDown,
    TargetFull,
    TargetRemoved,
    WrongCluster,
    from_wire,
)
from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import HEARTBEAT_MS
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.chunkserver.heartbeat.copier import Copier
from shoalfs.chunkserver.heartbeat.report_state import ReportState, reports_of_absent
from shoalfs.chunkserver.heartbeat.scrubber import Scrubber
from shoalfs.chunkserver.heartbeat.usage_reports import UsageReports
from shoalfs.chunkserver.target.media import media_of
from shoalfs.chunkserver.target.target import Target
from shoalfs.chunkserver.target.target_manager import TargetManager, TargetSet
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import (
    ABSENCE_REPORT_MS,
    GET_MAP,
    HEARTBEAT,
    MUTATE,
    GetMap,
    Heartbeat,
    Op,
    RegisterTarget,
    TargetRegistered,
    without_session,
)

BEAT_MS_MIN: Final = 50  # pause between heartbeats when ordered copies are done early

_log: Final = logging.getLogger("shoal.chunkserver.heartbeat")
_LOOK_S: Final = 5.0
_MEDIA_S: Final = 1.0  # if a disk has not reported its media class by then, the class is unknown


async def report_absent_targets(leader: LeaderFinder, node: str, targets: TargetSet, after_ms: int = 0) -> NoReturn:
    """Report the targets that are missing or being opened, again and again, because a new leader does not know."""
    await trio.sleep(after_ms / 1000)
    while True:
        if targets.absent:
            try:
                known = (await leader.call(GET_MAP, GetMap(wants_groups=False))).body.targets
                if reports := reports_of_absent(node, known, targets.absent):
                    await leader.call(HEARTBEAT, Heartbeat(node, reports))
            except ShoalError as error:
                _log.info("cannot report missing targets to the metadata service: %s", error)
        await trio.sleep(ABSENCE_REPORT_MS / 1000)


class HeartbeatLoop:
    """Reports this server's targets to the leader, and carries out the orders in its replies.

    ``address`` is where clients reach this server. ``peers`` fetches missing chunks from other servers. Each heartbeat
    reports the targets that ``manager`` has then. Invariant between two heartbeats: members, scrubbers and scopes are
    of the same targets.
    """

    def __init__(
        self,
        leader: LeaderFinder,
        node: str,
        rack: str,
        address: str,
        manager: TargetManager,
        peers: ChunkClient,
        waiting_peers: Callable[[], int] = lambda: 0,
    ) -> None:
        self._waiting_peers = waiting_peers
        self._leader = leader
        self._node = node
        self._rack = rack
        self._address = address
        self._manager = manager
        self._targets = manager.targets.living
        self._membership = ReportState(node)
        self._scrubbers: dict[bytes, Scrubber] = {}
        self._looks = UsageReports(self._membership, lambda uuid: self._scrubbers[uuid].report)
        self._scopes: dict[bytes, trio.CancelScope] = {}  # of the targets' tasks
        self._orders_came = trio.Event()
        self._copier = Copier(self._membership, self._targets, peers, self._wake)
        self._refusals: dict[bytes, str] = {}  # why a target is not registered, as logged last
        self._look_at = -math.inf  # when to check again whether a failed target was removed
        self._something_came = trio.Event()  # reasons for an early heartbeat: orders are done, a target was added

    def _take_in(self, target: Target, nursery: trio.Nursery) -> None:
        """Begin to report the target, and to verify what it has."""
        uuid = target.uuid
        self._membership.add(uuid)
        scrubber = self._scrubbers[uuid] = Scrubber(
            target,
            partial(self._membership.scrub_order, uuid),
            partial(self._membership.found_damaged, uuid),
            time.time_ns,
        )
        scope = self._scopes[uuid] = trio.CancelScope()

        async def work() -> None:
            with scope:
                async with trio.open_nursery() as tasks:
                    tasks.start_soon(scrubber.run)
                    tasks.start_soon(self._delete_forever, target)

        nursery.start_soon(work)

    def _drop(self, uuid: bytes) -> None:
        """Stop reporting the target. The manager stops serving it in the same step."""
        self._scopes.pop(uuid).cancel()
        del self._scrubbers[uuid]
        self._membership.remove(uuid)
        self._looks.remove(uuid)

    def _let_go(self, uuid: bytes, refusal: TargetRemoved) -> None:
        """Drop a target that the cluster has removed."""
        self._drop(uuid)
        self._manager.let_go(uuid, refusal)

    async def run(self) -> NoReturn:
        """Send heartbeats until cancelled. Raises WrongCluster if the first metadata service that answers is another
        cluster's: no client will ever request what is stored here."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._note_added)
            nursery.start_soon(self._copier.run, nursery)
            nursery.start_soon(report_absent_targets, self._leader, self._node, self._manager.targets)
            reachable, known = True, False
            while True:
                began = trio.current_time()
                for uuid in [uuid for uuid, target in self._targets.items() if target.withdrawn]:
                    if uuid in self._scopes:
                        self._drop(uuid)
                    self._manager.withdraw(uuid)
                for uuid in list(filter(self._manager.is_displaced, self._scopes)):
                    self._drop(uuid)
                    self._manager.retire(uuid)
                for uuid in [uuid for uuid in self._scopes if self._manager.may_reopen(self._targets[uuid])]:
                    self._drop(uuid)
                    self._manager.reopen(uuid)
                for uuid in [uuid for uuid in self._targets if uuid not in self._scopes]:
                    self._take_in(self._targets[uuid], nursery)
                try:
                    await self._beat(nursery)
                except ShoalError as error:
                    if isinstance(error, WrongCluster) and not known:
                        raise
                    if reachable:
                        _log.warning("the metadata service is unreachable, chunks are still served: %s", error)
                    reachable = False
                else:
                    if not reachable:
                        _log.info("the metadata service is reachable again")
                    reachable = known = True
                await self._wait_for_next_beat(began)

    async def _note_added(self) -> NoReturn:
        while True:
            await self._manager.targets.changed.wait()
            self._wake()

    def _wake(self) -> None:
        self._something_came.set()

    async def _wait_for_next_beat(self, began: float) -> None:
        """Wait until the next heartbeat is due, or less if there is something to report."""
        await trio.sleep(BEAT_MS_MIN / 1000)
        with trio.move_on_at(began + self._membership.pause_ms / 1000):
            while not self._membership.has_results and self._targets.keys() == self._scopes.keys():
                self._something_came = trio.Event()
                await self._something_came.wait()
            if self._membership.has_results:
                await trio.sleep_until(began + self._membership.results_pause_ms / 1000)

    async def _beat(self, nursery: trio.Nursery) -> None:
        """Register targets if necessary, and report the others. Raises ShoalError if the metadata service does not
        answer."""
        strangers = [self._targets[uuid] for uuid in self._membership.unregistered()]
        await self._looks.look([target for target in strangers if not target.failed], nursery)
        until = trio.current_time() + HEARTBEAT_MS / 1000
        for target in strangers:
            if trio.current_time() > until and self._membership.has_registered:
                break  # those that have registered must be reported, or they count as down
            try:
                await self._register(target)
            except (Overloaded, DeadlineExceeded) as refusal:
                _log.info("%s: registers later: %s", target.path, refusal)
                break
            except TargetRemoved as refusal:
                self._let_go(target.uuid, refusal)
            except NotAllowed as refusal:  # another server has this target; the others are still reported
                if self._refusals.get(target.uuid) != str(refusal):
                    self._refusals[target.uuid] = str(refusal)
                    _log.error("%s: cannot register the target, trying again: %s", target.path, refusal)
        members = [self._targets[uuid] for uuid in self._scopes if self._membership.is_registered(uuid)]
        await self._looks.look(members, nursery)
        conditions = {target.uuid: self._looks.take(target) for target in members}
        heartbeat = self._membership.heartbeat(conditions, self._waiting_peers(), is_idle=not self._copier.has_clients)
        if not heartbeat.targets:
            return
        reply = await self._leader.call(HEARTBEAT, heartbeat)
        self._membership.answered(heartbeat, reply.body)
        withheld = {orders.target: orders.withheld_bytes for orders in reply.body.orders}
        for target in members:
            if (size_bytes := withheld.get(target.id)) is not None:
                target.withhold(size_bytes)
        self._orders_came.set()
        self._orders_came = trio.Event()
        self._copier.take_orders(is_congested=heartbeat.waiting_peers > 0)

    async def _register(self, target: Target) -> None:
        """Register a target. Raises TargetRemoved.

        A target of unknown size waits. A failed one must not register, which would declare it up: it is only checked
        now and then whether the cluster map still has it.
        """
        if target.failed:
            if target.id and trio.current_time() >= self._look_at:
                self._look_at = trio.current_time() + _LOOK_S
                known = (await self._leader.call(GET_MAP, GetMap(wants_groups=False))).body.targets
                if all(other.uuid != target.uuid for other in known):
                    raise TargetRemoved
            return
        capacity_bytes = self._looks.capacity_bytes(target.uuid)
        if capacity_bytes is None:
            return
        if not target.is_ours:
            return
        media = target.media
        with trio.move_on_after(0 if media else _MEDIA_S):
            media = await trio.to_thread.run_sync(media_of, target.path, abandon_on_cancel=True)
        request = RegisterTarget(target.uuid, self._node, self._address, capacity_bytes, self._rack, media=media)
        reply = await self._leader.call(MUTATE, without_session(Op.REGISTER_TARGET, request))
        if len(reply.body.outcomes) != 1:
            raise ProtocolViolation(f"{len(reply.body.outcomes)} outcomes of one registration")
        outcome = reply.body.outcomes[0]
        if outcome.code:
            raise from_wire(outcome.code, outcome.text)
        given = msgspec.msgpack.decode(outcome.body, type=TargetRegistered).target
        target.enrol(given.id, given.epoch)
        self._refusals.pop(target.uuid, None)
        self._membership.registered(target.uuid, given.id, given.epoch)
        self._looks.begin_life(target.uuid)
        _log.info("%s is target %d, epoch %d", target.path, given.id, given.epoch)

    async def _delete_forever(self, target: Target) -> NoReturn:
        while True:
            await self._orders_came.wait()
            while not target.failed and (chunks := self._membership.begin_deleting(target.uuid)):
                if not await self._delete(target, chunks):
                    break  # they are ordered again

    async def _delete(self, target: Target, chunks: tuple[ChunkId, ...]) -> bool:
        deleted: tuple[ChunkId, ...] = ()
        try:
            await target.delete(chunks)
            deleted = chunks
        except (TargetDown, TargetFull) as error:
            _log.warning("%s: cannot delete %d chunks: %s", target.path, len(chunks), error)
        finally:
            self._membership.end_deleting(target.uuid, deleted)
            self._wake()
        return bool(deleted)
