"""Options and output that the tier commands share."""

import os
from typing import Annotated

import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.output import print_line
from shoalfs.cli.readable import size
from shoalfs.process.progress import say
from shoalfs.tiers.movement import MoveResult

RateOption = Annotated[
    str,
    typer.Option("--rate", metavar="SIZE", help="Bandwidth limit in bytes per second, such as 100MiB; 0: no limit."),
]
WaitOption = Annotated[
    str,
    typer.Option("--wait", metavar="TIME", help="How long to retry while servers or an object store are unreachable."),
]


def print_result(done: MoveResult, verb: str) -> None:
    """Print the result of a move. Raises UserError if files could not be moved."""
    print_line(f"{verb} {size(done.size_bytes)} of {done.files} files; {done.seen} files scanned")
    if done.spared:
        print_line(f"{done.spared} files were skipped because they are in use")
    for path, error in done.errors.items():
        say(f"{os.fsdecode(path)}: {error.strerror or error}")
    if done.failed:
        raise UserError(f"{done.failed} files were not moved: run the same command to retry them")
