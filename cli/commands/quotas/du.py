"""`shoal du`: shows how much is below a directory, from the counters of the metadata service."""

import errno
import os
from functools import partial
from typing import Annotated, Final

import typer

from shoalfs.base.errors import PosixError, UserError
from shoalfs.cli.commands.quotas.accounts import at_path
from shoalfs.cli.options import ConfigOption, MdsOption, StateOption
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.host.connection import Operator, call, locate
from shoalfs.host.typed_paths import read_path
from shoalfs.mds.messages import GETXATTR, RESOLVE, ROOT_CREDENTIALS, USAGE_XATTR, GetXattr, ResolvePath

_TITLES: Final = {"size_bytes": "size", "files": "files", "directories": "directories", "path": "path"}


def du(
    paths: Annotated[
        list[str],
        typer.Argument(metavar="PATH...", help="A path inside a mount, or a path from the root of the filesystem."),
    ],
    output: OutputOption = Format.TABLE,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Show the bytes, files and directories below each path, without walking the tree. Any user may query a path inside
    a mount."""
    rows = []
    for path in paths:
        subject = at_path(path)
        value = (
            call(locate(mds, config, state), partial(_ask, path=read_path(path).path))
            if subject.mount is None
            else _read(path)
        )
        rows.append(as_json(path, value))
    print_rows(output, rows, _TITLES)


def as_json(path: str, attribute: bytes) -> dict[str, str | int]:
    fields = (field.partition("=") for field in attribute.decode().split())
    return {"path": path, **{name: int(number) for name, _, number in fields}}


def _read(path: str) -> bytes:
    """Raises UserError."""
    try:
        return os.getxattr(path, USAGE_XATTR)
    except OSError as error:
        advice = "in a snapshot, use du(1)" if error.errno == errno.EOPNOTSUPP else "name a path that you may read"
        raise UserError(f"du: {path}: {error.strerror}: {advice}") from error


async def _ask(operator: Operator, *, path: str) -> bytes:
    """The same attribute, without a mount. Raises UserError, and transport errors."""
    try:
        inode = (await operator.leader.call(RESOLVE, ResolvePath(os.fsencode(path)))).body.inode
    except PosixError as error:
        raise UserError(
            f"du: {path}: {error}: name a path below a mount, or from the root of the filesystem"
        ) from error
    return (await operator.leader.call(GETXATTR, GetXattr(ROOT_CREDENTIALS, inode.ino, USAGE_XATTR))).body.value
