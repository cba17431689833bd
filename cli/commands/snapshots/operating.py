"""What the commands of operators share: naming a directory, and reaching the leader."""

import os
from collections.abc import Awaitable, Callable
from typing import Annotated, TypeVar

import typer

from shoalfs.base.errors import PosixError, UserError
from shoalfs.cli.commands.quotas.accounts import at_path
from shoalfs.host.connection import Reach, call, locate
from shoalfs.mds.client.snapshots import SnapshotClient

T = TypeVar("T")

DIRECTORY_HELP = "A directory inside a mount, or its path from the root of the filesystem, such as / or /a/b."
DirectoryArgument = Annotated[str, typer.Argument(metavar="DIR", help=DIRECTORY_HELP)]


def find(directory: str, mds: list[str] | None, config: str | None, state: str | None) -> tuple[Reach, bytes]:
    """The cluster, and the directory's path in it. Raises UserError."""
    subject = at_path(directory)
    assert isinstance(subject.which, bytes)
    return locate(mds, config, state, subject.mount), b"/" + os.path.normpath(subject.which).strip(b"/")


def ask(reach: Reach, what: str, work: Callable[[SnapshotClient], Awaitable[T]]) -> T:
    """``what`` begins the message of a refusal. Raises UserError, and ShoalError without a leader."""
    try:
        return call(reach, lambda operator: work(SnapshotClient(operator.leader)))
    except PosixError as error:
        raise UserError(f"{what}: {error}") from error
