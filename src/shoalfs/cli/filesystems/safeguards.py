"""Runs a safeguard, such as a backup or a check, for each filesystem of the cluster."""

from collections.abc import Callable
from typing import Final

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.cli.filesystems.disks import naming
from shoalfs.host.connection import ClusterChoice, Reach
from shoalfs.mds.messages import Upkeep
from shoalfs.process import advice, filesystem_config
from shoalfs.process.progress import say

COMMON_HOLD: Final = "in all filesystems: "  # begins the reason

type Work = Callable[[Reach, str], None]
"""Gets a filesystem, and its name unless the cluster has no other."""


def for_each(cluster: ClusterChoice, work: Work) -> None:
    """Do ``work`` for the filesystem that an option names, or else for all, wherever the working directory is.

    A filesystem that fails does not cost the others their turn. Raises the last error, and prints earlier ones.
    """
    first = cluster.first()
    if is_narrowed(cluster):
        cluster.at()
        work(first, first.filesystem or cluster.filesystem or "")
        return
    failure: ShoalError | UserError | None = None
    try:
        further = cluster.further(first)
    except ShoalError as error:  # this machine's copy of the table may lack a filesystem
        further, failure = cluster.further(first, asks=False), error
    if not further:
        work(first, "")
    for reach in (first, *further) if further else ():
        name = reach.filesystem or FIRST
        try:
            with advice.about(name), naming(name):
                work(reach, name)
        except (ShoalError, UserError) as error:
            if failure is not None:
                say(f"failed: {failure}")
            failure = error
    if failure is not None:
        raise failure


def is_narrowed(cluster: ClusterChoice) -> bool:
    """Whether the options name one filesystem."""
    return bool(cluster.filesystem or cluster.mds or filesystem_config.split(cluster.config or "")[1])


def is_common_hold(upkeep: Upkeep) -> bool:
    """Whether deletion is suspended by a `shoal gc hold` for all filesystems."""
    return (upkeep.held_reason or "").startswith(COMMON_HOLD)


def prefix(name: str) -> str:
    """For a line about the filesystem that :data:`Work` got."""
    return name and f"{name}: "
