"""What the targets of a server report in heartbeats: how full they are, and a part of their inventory.

Each target is queried by a task of its own, and a heartbeat waits only for a moment, so that a slow disk does not delay
the reports of the others. If a target has not answered yet, the heartbeat repeats its last report, without an
inventory. Leaving it out would declare it down after TARGET_DOWN_MS, but only the disk's watch may decide how long a
disk can take. It is not reported as failed either, because that is not known yet.

An inventory that comes late is sent with the next heartbeat. It says under which map it was collected. If chunks are
missing in it, the target checks for them before it copies them.
"""

from collections.abc import Callable, Iterable

import trio

from shoalfs.base.errors import TargetDown
from shoalfs.base.limits import CONDITION_TIMEOUT_MS
from shoalfs.chunkserver.heartbeat.report_state import Condition, ReportState
from shoalfs.chunkserver.target.target import Target
from shoalfs.mds.messages import ScrubReport
from shoalfs.transport.waiting import wait_for


class UsageReports:
    """Collects the condition of each target for heartbeats.

    ``scrub_report`` returns the progress of scrubbing a target.
    """

    def __init__(self, membership: ReportState, scrub_report: Callable[[bytes], ScrubReport]) -> None:
        self._membership = membership
        self._scrub_report = scrub_report
        self._said: dict[bytes, Condition] = {}  # the last reports; without their inventory once that was sent
        self._whole_bytes: dict[bytes, int] = {}
        self._under_way: dict[bytes, trio.Event] = {}

    async def look(self, targets: Iterable[Target], nursery: trio.Nursery) -> None:
        """Query those that are not being queried yet, and wait for them for a moment. ``nursery`` runs the queries."""
        asked = []
        for target in targets:
            if target.uuid not in self._under_way:
                self._under_way[target.uuid] = trio.Event()
                asked.append(self._under_way[target.uuid])
                nursery.start_soon(self._ask, target)
        deadline = trio.current_time() + CONDITION_TIMEOUT_MS / 1000
        for answered in asked:
            await wait_for(answered, deadline)

    async def _ask(self, target: Target) -> None:
        uuid, epoch = target.uuid, target.epoch
        part = self._membership.next_part(uuid) if self._membership.wants_inventory(uuid) else None
        try:
            usage = await target.usage()
            inventory = [] if part is None else await target.chunks_after(part.after, part.chunks_max)
        except TargetDown:
            pass  # it hangs, or is being removed: its last report stays
        else:
            if target.epoch != epoch:
                part, inventory = None, []  # collected before the target registered again
            counters, self._whole_bytes[uuid] = target.counters, usage.whole_bytes
            self._said[uuid] = Condition(
                usage.capacity_bytes,
                usage.used_bytes,
                usage.chunks,
                "",
                part,
                tuple([chunk for chunk, _ in inventory]),
                b"".join([row.chunk_hash for _, row in inventory]),
                reads=counters["gets"],
                writes=counters["puts"],
                stored_bytes=usage.used_bytes - usage.foreign_bytes,
            )
        finally:
            self._under_way.pop(uuid).set()

    def capacity_bytes(self, uuid: bytes) -> int | None:
        """Return the capacity with which a target registers, or None if it has not answered yet.

        That of a shared disk is the whole. It weighs the target against those that registered with other shares.
        """
        said = self._said.get(uuid)
        return None if said is None else self._whole_bytes[uuid] or said.capacity_bytes

    def take(self, target: Target) -> Condition:
        """The current report of a registered target. An inventory is returned only once: if the heartbeat is not
        answered, the inventory is collected again."""
        said = self._said[target.uuid]
        self._said[target.uuid] = said._replace(part=None, inventory=(), hashes=b"")
        return said._replace(failed=target.failed, remedy=target.remedy, scrub=self._scrub_report(target.uuid))

    def begin_life(self, uuid: bytes) -> None:
        """The target has registered: drop the inventory that was collected before."""
        self._said[uuid] = self._said[uuid]._replace(part=None, inventory=(), hashes=b"")

    def remove(self, uuid: bytes) -> None:
        """The target was removed: drop its report."""
        self._said.pop(uuid, None)
        self._whole_bytes.pop(uuid, None)
