"""Applies policies: once, or periodically in the background."""

import errno
import logging
import math
import os
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import aclosing
from typing import Final, NamedTuple

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId, PoolId
from shoalfs.base.limits import GARBAGE_GRACE_MS_DEFAULT, KIB
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import os_errors
from shoalfs.client.tiers import OutageError, Tiers
from shoalfs.mds.messages import FIND_WRITTEN, ChunkedFile, InodeList, MdsStatus, Pool
from shoalfs.tiers.follower import Follower, in_index
from shoalfs.tiers.index import HOME, Index
from shoalfs.tiers.movement import GROUP_BYTES, GROUP_FILES, MoveResult
from shoalfs.tiers.policy import Policy
from shoalfs.tiers.records import Records
from shoalfs.tiers.throttle import Rates, Throttle, shoal_errors

log = logging.getLogger("shoal.tiers")

FOLLOW_S: Final = 2.0  # between polls of the change feed, and for files that are to come back
RETRY_S: Final = 30.0  # after files could not be moved, or were in use

_REST_S_MAX: Final = 30.0
_CHUNK_COST_BYTES: Final = 512 * KIB  # while programs read, a chunk counts as at least so much: requests cost, too


class Plan(NamedTuple):
    """What a policy would move ``out`` from ``home`` to ``pool``, and ``back``."""

    home: Pool
    pool: Pool
    out: MoveResult
    back: MoveResult


class _Move(Throttle):
    """What one policy moves in one direction: to ``pool``; None: back. It slows down while programs read."""

    def __init__(
        self, client: AsyncClient, follower: Follower, rates: Rates, policy: Policy, pool: Pool | None
    ) -> None:
        super().__init__(rates.idle_bytes_per_s, Records(client))
        self.policy = policy
        self.pool = pool
        self.place = HOME if pool is None else policy.pool
        self._metadata = client.shared.metadata
        self._follower = follower
        self._busy_bytes_per_s = rates.busy_bytes_per_s
        self._busy_percent = rates.busy_percent
        self._rests_until = -math.inf

    @property
    def _gives_way(self) -> bool:
        """What comes back is for the programs that read."""
        return self.pool is not None and self._follower.is_busy

    def worked(self, took_s: float) -> None:
        if self._busy_percent and self._gives_way:
            now, rest_s = trio.current_time(), took_s * (100 / self._busy_percent - 1)
            self._rests_until = min(max(self._rests_until, now) + rest_s, now + _REST_S_MAX)
            self._free_at = max(self._free_at, self._rests_until)

    async def spared(self, inos: Collection[InodeId]) -> Collection[InodeId]:
        """Files that are open for writing, and those that were pinned, used or renamed since they were chosen."""
        follower = self._follower
        with shoal_errors():
            await follower.catch_up()
            if follower.index.rules.policies.get(self.policy.ino) != self.policy:
                return inos
            kept = await in_index(follower.index.not_due, inos, self.policy, self.place, follower.now_s())
        written = (await self._metadata.read(FIND_WRITTEN, InodeList(tuple(inos)))).body.inos
        return {*map(InodeId, kept), *written}

    async def groups(self, wanted_bytes: Callable[[], float]) -> AsyncGenerator[list[ChunkedFile]]:
        """The files that are due, the longest unused first, as long as more bytes are wanted."""
        follower, last, now_s = self._follower, None, self._follower.now_s()
        while (room_bytes := min(wanted_bytes(), GROUP_BYTES)) > 0:
            group = []
            for candidate in await in_index(follower.index.due, self.policy, self.place, now_s, last, GROUP_FILES):
                group.append(candidate.file)
                last, room_bytes = candidate, room_bytes - candidate.file.size_bytes
                if room_bytes <= 0:
                    break
            if not group:
                return
            yield group

    async def _is_paused(self) -> bool:
        await self._follower.catch_up()  # also during a pause, or the feed would overflow
        return await super()._is_paused()

    def _admit(self, size_bytes: int) -> float:
        self._follower.reading(size_bytes)
        if not self._gives_way:
            return super()._admit(size_bytes)
        return max(size_bytes, _CHUNK_COST_BYTES) / self._busy_bytes_per_s if self._busy_bytes_per_s else 0.0


class Runner:
    """Moves the files that policies make due.

    ``client`` has the cluster's root as its root, and the rights of root. Methods raise OSError if the cluster does not
    answer, or the index fails.
    """

    def __init__(self, client: AsyncClient, index: Index, rates: Rates, now_s: Callable[[], float] = time.time) -> None:
        self.follower = Follower(client, index, now_s)
        self._client = client
        self._index = index
        self._rates = rates
        self._now_s = now_s
        self._tiers = Tiers(client.shared, client.user)
        self._bring_back_at = -math.inf
        # When how many bytes left which pool. Its targets count them as used until the grace period is over.
        self._freed: deque[tuple[float, PoolId, int]] = deque()

    async def run_forever(self, ask: Callable[[], Awaitable[MdsStatus]], every_s: float) -> None:
        """Move unused files out every so many seconds, and sooner after a failure or a change of policies or pins."""
        round_at, rules = -math.inf, self._index.rules
        while True:
            done = MoveResult()
            try:
                await self.follower.catch_up()
                if trio.current_time() >= round_at or rules != self._index.rules:
                    round_at, rules = trio.current_time() + min(every_s, RETRY_S), self._index.rules
                    done = await self.run_once(await ask())
                    round_at = trio.current_time() + (min(every_s, RETRY_S) if done.failed or done.spared else every_s)
                else:
                    await self._bring_back(done)
            except (OSError, ShoalError) as error:
                log.warning("cannot apply policies, will retry: %s", error)
                await trio.sleep(min(every_s, RETRY_S))
            if done.files:
                log.info("%d files moved, %d bytes", done.files, done.size_bytes)
            for path, failure in done.errors.items():
                log.warning("%r was not moved: %s", os.fsdecode(path), failure.strerror or failure)
            await trio.sleep(FOLLOW_S)

    async def run_once(self, status: MdsStatus) -> MoveResult:
        """Carry out all policies, those of the fullest pools first."""
        done = MoveResult()
        with os_errors():
            await self._client.shared.metadata.refresh_map()
        for record in await Records(self._client).drop_removed():
            log.info("%r no longer exists: removed its policy or pin", record.path)
        await self.follower.catch_up()
        await self._bring_back(done)
        ways = []
        for policy in self._index.rules.policies.values():
            try:
                ways.append((await self._home(policy), self._move(policy, self._tiers.pool(policy.pool))))
            except OSError as error:
                done.note(os.fsencode(policy.path), error)
        for home, move in sorted(ways, key=lambda way: free_percent(status, way[0])):
            await self._move_out(move, home, status, done)
        return done

    async def plan(self, policy: Policy, status: MdsStatus, show: Callable[[bytes], None] | None = None) -> Plan:
        """What a policy would move now. ``show`` is called with the path of each such file."""
        await self.follower.catch_up()
        home, pool = await self._home(policy), self._tiers.pool(policy.pool)
        out = await self._count(self._move(policy, pool), self._wanted_bytes(policy, home, status), show)
        return Plan(home, pool, out, await self._count(self._move(policy, None), math.inf, show))

    def _move(self, policy: Policy, pool: Pool | None) -> _Move:
        return _Move(self._client, self.follower, self._rates, policy, pool)

    async def _count(self, move: _Move, goal_bytes: float, show: Callable[[bytes], None] | None) -> MoveResult:
        done = MoveResult()
        async for files in move.groups(lambda: goal_bytes - done.size_bytes):
            paths = await in_index(self._index.paths, [file.ino for file in files])
            with os_errors():
                spared = await move.spared([file.ino for file in files])
            for ino, outcome in (await self._tiers.bytes_elsewhere(paths, move.pool)).items():
                done.note(paths[ino], OSError(errno.ETXTBSY, "in use") if outcome and ino in spared else outcome)
                if show is not None and isinstance(outcome, int) and outcome and ino not in spared:
                    show(paths[ino])
        return done

    async def _move_out(self, move: _Move, home: Pool, status: MdsStatus, done: MoveResult) -> None:
        left_bytes = self._wanted_bytes(move.policy, home, status)
        async with aclosing(move.groups(lambda: left_bytes)) as groups:
            async for files in groups:
                moved_bytes = await self._move_group(move, files, done)
                if moved_bytes is None:
                    return
                left_bytes -= moved_bytes
                self._freed.append((self._now_s(), home.id, moved_bytes))
                await self._bring_back(done)  # a round may take days

    async def _bring_back(self, done: MoveResult) -> None:
        if trio.current_time() < self._bring_back_at:
            return
        failed = done.failed
        for policy in self._index.rules.policies.values():
            if policy.promote:
                move = self._move(policy, None)
                async with aclosing(move.groups(lambda: math.inf)) as groups:
                    async for files in groups:
                        if await self._move_group(move, files, done) is None:
                            break
        if done.failed > failed:
            self._bring_back_at = trio.current_time() + RETRY_S

    async def _move_group(self, move: _Move, files: Sequence[ChunkedFile], done: MoveResult) -> int | None:
        """Move a group of files.

        Returns the bytes that have moved; None: stop for now, because a pool is unreachable or full.
        """
        paths = await in_index(self._index.paths, [file.ino for file in files])
        outcomes = await self._tiers.move(paths, move.pool, move)
        for ino, outcome in outcomes.items():
            done.note(paths[ino], outcome)
        moved = {ino: outcome for ino, outcome in outcomes.items() if isinstance(outcome, int) and outcome}
        await in_index(self._index.moved, moved, move.place, self._now_s())
        # A move makes a new version. It is read before the extents are, so a write in between makes yet another one.
        await self.follower.catch_up()
        renewed = await in_index(self._index.files, moved)
        left = await self._tiers.bytes_elsewhere({ino: paths[ino] for ino in moved}, move.pool)
        there = [file for file in files if outcomes[file.ino] == 0] + [file for file in renewed if left[file.ino] == 0]
        await in_index(self._index.found_in, there, move.place, self._now_s())
        return sum(moved.values()) if moved or not any(map(_stops_all, outcomes.values())) else None

    async def _home(self, policy: Policy) -> Pool:
        """The pool in which files of the directory begin."""
        with os_errors():
            inode = await self._client.shared.vfs.attributes.getattr(InodeId(policy.ino))
        for pool in self._client.shared.metadata.map.pools:
            if pool.id == inode.pool:
                return pool
        raise OSError(errno.EAGAIN, "its pool is not in the cluster map yet")

    def _wanted_bytes(self, policy: Policy, home: Pool, status: MdsStatus) -> float:
        """How many bytes of files have to leave the pool, so that as much is free as the policy wants."""
        while self._freed and self._freed[0][0] < self._now_s() - GARBAGE_GRACE_MS_DEFAULT / 1000:
            self._freed.popleft()
        if not policy.keep_free_percent:
            return math.inf
        capacity, used = _room(status, home)
        lacking_bytes = (capacity * policy.keep_free_percent / 100 - (capacity - used)) * home.data / home.replicas
        moved_bytes = sum(size_bytes for _, pool, size_bytes in self._freed if pool == home.id)
        # After a dump, the old chunks of moved files stay for longer than their grace period.
        kept_bytes = sum(one.garbage_bytes for one in status.pool_usage if status.kept_for_dump and one.pool == home.id)
        return lacking_bytes - max(moved_bytes, kept_bytes * home.data / home.replicas)


def _stops_all(outcome: int | OSError) -> bool:
    return isinstance(outcome, OutageError) or (isinstance(outcome, OSError) and outcome.errno == errno.ENOSPC)


def free_percent(status: MdsStatus, pool: Pool) -> float:
    """How much of the targets that a pool uses is free."""
    capacity, used = _room(status, pool)
    return 100 * (capacity - used) / capacity if capacity else 100.0


def _room(status: MdsStatus, pool: Pool) -> tuple[int, int]:
    usage = {entry.target: entry for entry in status.usage}
    found = [usage[target.id] for target in status.map.targets if pool.uses(target) and target.id in usage]
    return sum(entry.capacity_bytes for entry in found), sum(entry.used_bytes for entry in found)
