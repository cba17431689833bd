"""Modes: how long the calls of a mount wait, from its settings."""

from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Modes:
    """Which calls return before their commit."""

    creates_locally: bool  # False: the leader creates all files
    takes_ranges: bool  # of files that other mounts write to; a successor would not know them
    ordered_names: bool  # other changes of names do, too
    ordered_close: bool  # with these: so does the close of any small change, however seldom programs make one
    durable_close: bool  # none does: a close is an fsync of the file
    committed_close: bool  # no close does, but creates may

    @cached_property
    def returns_early(self) -> bool:
        return self.creates_locally and not self.durable_close

    @cached_property
    def takes_steps(self) -> bool:
        return self.ordered_names and self.returns_early

    @cached_property
    def is_eager(self) -> bool:
        """Whether leases are requested before the first change."""
        return self.takes_steps and self.ordered_close
