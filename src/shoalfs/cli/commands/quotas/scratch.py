"""`shoal scratch`: directories whose removed files are freed at once, and caches that evict by themselves."""

import errno
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final

import typer

from shoalfs.base import values
from shoalfs.base.errors import NotAllowed, PosixError, UserError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import MIB
from shoalfs.cli import readable
from shoalfs.cli.commands.quotas.accounts import Subject, at_path, names_of
from shoalfs.cli.options import ClusterOptions, YesOption, confirm, parsed
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.host import typed_paths
from shoalfs.host.connection import Operator, Reach, call
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.messages import GETATTR, LIMIT_MAX, Account, AccountKind, AccountStatus, GetAttr
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

PathArgument = Annotated[str, typer.Argument(metavar="PATH", help=f"A directory {typed_paths.HELP}.")]
_REMEDIES: Final = {errno.ENOTEMPTY: "name a new directory", errno.EINVAL: "give another --evict-above"}


@app.command("set")
def set_(
    cluster: ClusterOptions,
    path: PathArgument,
    evict_above: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="Make an empty directory a cache of this size, such as 2TiB, or resize a cache. Above it, the files "
            "that were unused for longest are removed.",
        ),
    ] = None,
    yes: YesOption = False,
) -> None:
    """Make a directory a scratch directory. Files that are removed below it skip the trash and the mass-deletion limit,
    and their space is free within seconds. It asks first if a smaller size would evict files."""
    typed_paths.check_not_root("scratch set", path)
    size_bytes = 0 if evict_above is None else _cache_bytes(evict_above)
    subject = at_path(path)

    async def change(quotas: QuotaClient) -> None:
        before = await quotas.get(subject.which)
        kept_bytes = before.quota.evict_above_bytes if before.quota else 0
        await quotas.set_scratch(before.account, is_scratch=True, evict_above_bytes=size_bytes or kept_bytes)

    reach = cluster.locate(subject.mount)
    if size_bytes and not yes:
        found = _ask(reach, subject)
        if size_bytes < min(found["evict_above_bytes"] or 0, found["used_bytes"]):
            excess = readable.size(found["used_bytes"] - size_bytes)
            confirm(f"scratch set: {_as_text(path, found)}; {readable.size(size_bytes)} evicts {excess} at once")
    say(_as_text(path, _ask(reach, subject, change)))


@app.command()
def unset(cluster: ClusterOptions, path: PathArgument) -> None:
    """Make a scratch directory or a cache an ordinary directory again. Its files stay."""
    subject = at_path(path)
    reach = cluster.locate(subject.mount)
    say(_as_text(path, _ask(reach, subject, lambda quotas: quotas.set_scratch(subject.which, is_scratch=False))))


@app.command()
def get(cluster: ClusterOptions, path: PathArgument, output: OutputOption = Format.TABLE) -> None:
    """Show whether a directory is in a scratch directory or a cache, and how full that cache is."""
    subject = at_path(path)
    found = _ask(cluster.locate(subject.mount), subject)
    if output is Format.JSON:
        print_json(found)
    else:
        print_line(_as_text(path, found))


def _cache_bytes(text: str) -> int:
    """A size that is too small by mistake evicts files, and they skip the trash. Raises UserError."""
    option = "scratch set: --evict-above"
    if values.is_none(text):
        raise UserError(f"{option} {text}: a cache has a size: to end it, use `shoal scratch unset`")
    size_bytes = parsed(option, text, values.size_bytes)
    if size_bytes < MIB and text.rstrip()[-1].isdigit():
        raise UserError(f"{option} {text}: that many bytes would evict nearly all files: add a unit, such as GiB or B")
    return min(max(1, size_bytes), LIMIT_MAX)


def _ask(
    reach: Reach, subject: Subject, change: Callable[[QuotaClient], Awaitable[None]] | None = None
) -> dict[str, Any]:
    """The state after the change."""

    async def asked(operator: Operator) -> dict[str, Any]:
        quotas = QuotaClient(operator.leader)
        try:
            status = await quotas.get(subject.which)
            if change is not None:
                await change(quotas)
        except PosixError as error:
            remedy = _REMEDIES.get(error.errno, "name a directory in shoalfs")
            raise UserError(f"scratch: {subject.name}: {error}: {remedy}") from error
        except NotAllowed as error:
            if isinstance(error.__cause__, PermissionError):
                raise
            raise UserError(f"scratch: {subject.name}: the cluster refuses ({error}): it takes an operator") from error
        ino = InodeId(status.account.id)
        while not (inode := (await operator.leader.call(GETATTR, GetAttr(ino))).body.inode).is_scratch:
            if ino == ROOT_INODE:
                return as_json(None, await quotas.get(status.account))
            ino = inode.parent
        top = Account(AccountKind.DIRECTORY, ino)
        return as_json((await names_of(operator, [top])).get(top), await quotas.get(top))

    return call(reach, asked)


def as_json(top: str | None, status: AccountStatus) -> dict[str, Any]:
    """Return the JSON of a path's scratch state. ``top`` is the nearest scratch directory at or above the path."""
    size_bytes = status.quota.evict_above_bytes if status.quota else 0
    return {"scratch_directory": top, "used_bytes": status.usage.size_bytes, "evict_above_bytes": size_bytes or None}


def _as_text(path: str, found: dict[str, Any]) -> str:
    top, size_bytes = found["scratch_directory"], found["evict_above_bytes"]
    if size_bytes:
        return f"{path}: cache {top}, {readable.size(found['used_bytes'])} of {readable.size(size_bytes)} in use"
    return f"{path}: scratch directory {top}" if top else f"{path}: ordinary directory"
