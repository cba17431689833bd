"""MountSettings: the configuration of a mount or of a Python client, and what follows from it for all its parts."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property

from shoalfs.fs.base.memory import Budget
from shoalfs.process.config import MountTable


@dataclass(frozen=True)
class MountSettings:
    """Every part finds this in :class:`Core`, so a new key of ``table`` is read where it acts, and copied nowhere."""

    table: MountTable
    budget: Budget = field(default_factory=Budget)
    creates_locally: bool = True  # False, for tests of the plain route: the leader creates all files
    has_kernel: bool = True  # it caches what programs read. False: a Python client, whose closes wait for the commit
    tracks_access_times: bool = True
    clock: Callable[[], float] | None = None  # the clock of leases; None: CLOCK_BOOTTIME

    @cached_property
    def durable_close(self) -> bool:
        """Whether no call returns before its commit, and a close is an fsync of the file."""
        return self.table.close == "durable" or self.table.sync

    @cached_property
    def returns_early(self) -> bool:
        """Whether creates may return before their commit."""
        return self.creates_locally and not self.durable_close

    @cached_property
    def takes_steps(self) -> bool:
        """Whether other changes of names may return before their commit, too."""
        return self.returns_early and self.table.names == "ordered"

    @cached_property
    def is_eager(self) -> bool:
        """Whether the close of any small change may, however rare it is. Leases are then requested before the first
        change."""
        return self.returns_early and self._is_ordered

    @property
    def _is_ordered(self) -> bool:
        return self.table.names == "ordered" and self.table.close in ("ordered", "early")
