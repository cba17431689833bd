"""Modes: how long the calls of a mount wait, from its settings."""

from dataclasses import dataclass
from functools import cached_property


@dataclass(frozen=True)
class Modes:
    """Which calls return before their commit."""

    creates_locally: bool  # False: the leader creates all files
    takes_ranges: bool  # the mount leases byte ranges of shared files; a successor would not know them
    ordered_names: bool  # other changes of names than creates return early, too
    ordered_close: bool  # with ``ordered_names``: the close of any small change returns early, however rare it is
    durable_close: bool  # no call returns early, and a close is an fsync of the file
    committed_close: bool  # no close returns early, but creates may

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
