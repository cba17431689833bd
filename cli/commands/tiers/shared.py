"""Options and output that the tier commands share."""

import os
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.output import print_line
from shoalfs.cli.readable import size
from shoalfs.process.config import ByteSize
from shoalfs.process.progress import say

if TYPE_CHECKING:  # trio is loaded when a command runs: `shoal --help` does not need it
    from shoalfs.tiers.cluster import ConnectedCluster
    from shoalfs.tiers.movement import MoveResult

T = TypeVar("T")

RateOption = Annotated[
    str,
    typer.Option("--rate", metavar="SIZE", help="Bandwidth limit in bytes per second, such as 100MiB; 0: no limit."),
]
WaitOption = Annotated[
    str,
    typer.Option("--wait", metavar="TIME", help="How long to retry while servers or an object store are unreachable."),
]


def with_cluster(
    paths: Sequence[str], config: str | None, state: str | None, work: "Callable[[ConnectedCluster], Awaitable[T]]"
) -> T:
    """Run ``work`` with the cluster to which these paths belong. Raises UserError, OSError, ShoalError."""
    from shoalfs.tiers.cluster import run

    return run(paths, config, state, work)


def print_result(done: "MoveResult", verb: str) -> None:
    """Print the result of a move. Raises UserError if files could not be moved."""
    print_line(f"{verb} {size(done.size_bytes)} of {done.files} files; {done.seen} files scanned")
    if done.spared:
        print_line(f"{done.spared} files were skipped because they are in use")
    for path, error in done.errors.items():
        say(f"{os.fsdecode(path)}: {error.strerror or error}")
    if done.failed:
        raise UserError(f"{done.failed} files were not moved: run the same command to retry them")


def size_of(text: str) -> int:
    try:
        return int(ByteSize.parse(text))
    except ValueError as error:
        raise UserError(str(error)) from error
