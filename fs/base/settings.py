"""MountSettings: the configuration of a mount or of a Python client, and what follows from it for all its parts."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from functools import cached_property
from typing import Final

from shoalfs.fs.base.memory import Budget
from shoalfs.process.config import MountTable


class Deferred(IntEnum):
    """What a mount may commit after the call has returned. Each level includes those before it."""

    NOTHING = auto()  # only in tests of the plain route: the leader creates all files
    OPEN_FILES = auto()  # creates and writes, until the close
    SIZES = auto()  # of open files
    NEW_FILES = auto()  # their closes
    NAMES = auto()  # other changes of names and attributes
    SMALL_CHANGES = auto()  # the close of any small change, however rare: leases are requested before the first one
    OUTSIDE_BURSTS = auto()  # all of this from a thread's first call on


_BY_CLOSE: Final = {"commit": Deferred.NAMES, "ordered": Deferred.SMALL_CHANGES, "early": Deferred.OUTSIDE_BURSTS}


@dataclass(frozen=True)
class MountSettings:
    """Every part finds this in :class:`Core`, so a new key of ``table`` is read where it acts, and copied nowhere."""

    table: MountTable
    budget: Budget = field(default_factory=Budget)
    deferred_max: Deferred = Deferred.OUTSIDE_BURSTS  # whatever the table says
    has_kernel: bool = True  # it caches what programs read. False: a Python client
    tracks_access_times: bool = True
    clock: Callable[[], float] | None = None  # the clock of leases; None: CLOCK_BOOTTIME

    def defers(self, what: Deferred) -> bool:
        """The one rule for which calls wait for their commit (docs/internals/steps.md)."""
        return what <= self._deferred

    @property
    def syncs_at_close(self) -> bool:
        """Whether a close is an fsync of the file."""
        return self.table.close == "durable" or self.table.sync

    @cached_property
    def _deferred(self) -> Deferred:
        if self.syncs_at_close:
            level = Deferred.OPEN_FILES
        elif self.table.names == "durable":
            level = Deferred.NEW_FILES
        else:
            level = _BY_CLOSE[self.table.close]
        return min(level, self.deferred_max)
