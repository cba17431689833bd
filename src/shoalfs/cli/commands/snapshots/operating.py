"""What the commands of operators share: naming a directory, and reaching the leader."""

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Annotated

import typer

from shoalfs.base.errors import ForOperators, NotAllowed, PosixError, ShoalError, UserError
from shoalfs.host import typed_paths, usable_mounts
from shoalfs.host.connection import ClusterChoice, Operator, Reach, call
from shoalfs.mds.client.snapshots import SnapshotClient

DIRECTORY_HELP = f"A directory {typed_paths.HELP}."
DirectoryArgument = Annotated[str, typer.Argument(metavar="DIR", help=DIRECTORY_HELP)]


class Refusal(UserError):
    """A mistake that the work of :func:`ask` has found, so the caller was admitted as an operator."""


def find(directory: str, cluster: ClusterChoice) -> tuple[Reach, bytes]:
    """The cluster, and the directory's path in it. Raises UserError."""
    found = typed_paths.read_path(directory)
    return cluster.locate(found), os.fsencode(os.path.normpath(found.path))


def ask[T](reach: Reach, what: str, work: Callable[[SnapshotClient], Awaitable[T]]) -> T:
    """Run ``work`` with the leader, as an operator.

    ``what`` begins the message of a refusal. Raises UserError, and ShoalError if the cluster fails.
    """

    async def asked(operator: Operator) -> T:
        try:
            return await work(SnapshotClient(operator.leader))
        except PosixError as error:
            if error.errno in (errno.EIO, errno.ETIMEDOUT):
                raise ShoalError(f"{what}: {error}") from error
            remedy = ": name a directory in shoalfs" if error.errno == errno.ENOENT else ""
            raise UserError(f"{what}: {error}{remedy}") from error

    try:
        return call(reach, asked)
    except (NotAllowed, UserError, PermissionError) as error:
        if isinstance(error, Refusal) or not usable_mounts.is_not_admitted(error):
            raise
        reason = "" if isinstance(error, ForOperators) else f" ({str(error).removeprefix('this is for operators: ')})"
        remedy = "ask one; users have `create`, `list`, `remove`, `versions`, `diff` and `restore`, in a mount"
        raise UserError(f"{what}: this is for operators: {remedy}{reason}") from error
