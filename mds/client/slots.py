"""The slots of one session, by which the state machine applies each command once."""

from collections.abc import Mapping
from typing import Final

from shoalfs.base.limits import SLOTS_PER_SESSION, STEP_COMMANDS_MAX
from shoalfs.transport.waiting import Lock

STEPS_SLOTS: Final = range(STEP_COMMANDS_MAX)  # their sequence numbers are those of :meth:`MdsClient.take_steps`


class Slots:
    """A slot serves one command at a time, each with a higher sequence number. ``doubtful``: those of commands that got
    no reply, and may still be on their way; at first, the last ones of the process that had the session before."""

    def __init__(self, used: Mapping[int, int]) -> None:
        self.doubtful = dict(used)
        self._free = [slot for slot in range(SLOTS_PER_SESSION) if slot not in STEPS_SLOTS]
        self._seq = [used.get(slot, 0) for slot in range(SLOTS_PER_SESSION)]
        self._room = Lock(len(self._free))

    async def take(self) -> tuple[int, int]:
        await self._room.acquire()
        slot = self._free.pop()
        self._seq[slot] += 1
        return slot, self._seq[slot]

    def give(self, slot: int) -> None:
        self._free.append(slot)
        self._room.release()
