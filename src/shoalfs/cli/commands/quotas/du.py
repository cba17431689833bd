"""`shoal du`: shows how much is below directories, in all, of one user or group, or unused."""

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated, Any, Final

import msgspec
import trio
import typer

from shoalfs.base import values
from shoalfs.base.errors import PosixError, ShoalError, UserError
from shoalfs.cli import readable
from shoalfs.cli.commands.quotas.accounts import Order, owner_named
from shoalfs.cli.commands.quotas.tree_sums import Key, Sums, TreeSums
from shoalfs.cli.commands.quotas.trees import ClusterTree, Entry, MountedTree, Tree
from shoalfs.cli.options import ClusterOptions, parsed
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.host import mount_attributes, typed_paths, usable_mounts
from shoalfs.host.connection import Operator, call
from shoalfs.mds.messages import Account, AccountKind, AccountStatus, Usage
from shoalfs.process.progress import say

_TITLES: Final = {"size_bytes": "size", "files": "files", "directories": "directories", "path": "path"}
_UNUSED_TITLES: Final = {"size_bytes": "unused", "files": "files", "user": "user", "path": "path"}
_UNSEEN: Final = (
    "du: this goes by access times, which are exact to a day. They miss reads on mounts with ro or noatime, under "
    "read-only grants, with O_NOATIME (as by git and `shoal sync`), in snapshots, and of clones"
)
_UNREAD_NAMED_MAX: Final = 10
_KEYS: Final[dict[Order, Callable[[tuple[Key, Usage]], Any]]] = {
    Order.SIZE: lambda row: -row[1].size_bytes,
    Order.FILES: lambda row: -row[1].inodes,
    Order.NAME: lambda row: (row[0].path.split("/"), row[0].uid or 0),
}


def du(
    cluster: ClusterOptions,
    paths: Annotated[
        list[str] | None,
        typer.Argument(metavar="[PATH]...", help=f"Paths {typed_paths.HELP}. Default: the working directory."),
    ] = None,
    depth: Annotated[
        int | None,
        typer.Option(
            "--depth", "--max-depth", "-d", min=0, help="Also show so many levels below. Default: 0; with a walk 1."
        ),
    ] = None,
    order: Annotated[
        Order | None, typer.Option("--sort", help="The largest first, or by name. Default with a walk: size.")
    ] = None,
    mine: Annotated[bool, typer.Option("--mine", help="Count only your own files. This walks the tree.")] = False,
    user: Annotated[str | None, typer.Option("--user", metavar="USER", help="The same for this user.")] = None,
    group: Annotated[str | None, typer.Option("--group", metavar="GROUP", help="The same for this group.")] = None,
    unused: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Count only files not read or written for so long, such as 90d, by user."),
    ] = None,
    only_tops: Annotated[bool, typer.Option("--summarize", "-s", help="The same as --depth 0.")] = False,
    _: Annotated[bool, typer.Option("--human-readable", "-h", help="No effect: tables always have units.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show the bytes, files and directories below each path, without copies. They are counted already, so only the
    share of one owner and unused files take a walk of the tree. Any user may query a path inside a mount. Exits with 1
    if a directory below cannot be read, unless all of the owner's files were found."""
    owner = _owner(user, group, mine=mine)
    if only_tops and depth:
        raise UserError("du: -s means --depth 0: give one of them")
    unused_ms = None if unused is None else parsed("du: --unused", unused, values.retention_ms)
    walks = owner is not None or unused_ms is not None
    survey = _Survey(int(walks and not only_tops) if depth is None else depth, owner, unused_ms)
    rows: list[tuple[Key, Usage]] = []
    for path in map(typed_paths.read_path, paths or ["."]):
        chosen = cluster.at(path)
        if path.mount is None:
            with _pointing_to_mount(path):
                found = call(chosen.locate(path), partial(survey.in_cluster, path))
        else:
            found = trio.run(survey.in_mount, path.text)
        rows += sorted(found.items(), key=_KEYS[Order.NAME])
    if order or walks:
        rows.sort(key=_KEYS[order or Order.SIZE])
    print_rows(output, [as_json(*row) for row in rows], _TITLES if unused_ms is None else _UNUSED_TITLES)
    if unused_ms is not None:
        say(_UNSEEN)
    if survey.unread:
        for line in survey.named:
            say(line)
        missing = "their files are not counted" if walks else "they count only in the sums above them"
        raise ShoalError(f"du: {survey.unread} of the directories cannot be read, so {missing}")


@contextmanager
def _pointing_to_mount(path: typed_paths.TypedPath) -> Iterator[None]:
    """An ordinary user needs no operator for this command, only a path in a mount. Raises UserError."""
    try:
        yield
    except (ShoalError, UserError, PermissionError, ExceptionGroup) as error:
        mounts = usable_mounts.without_access() if usable_mounts.is_not_admitted(error) else []
        if not mounts or not usable_mounts.is_foreign(mounts[0]):
            raise
        raise UserError(f"du: {path.text}: name a path below a mount, such as {mounts[0].point}") from error


class _Survey:
    """Adds up trees. ``unread``: how many directories it could not read; ``named``: a line for the first ones.
    Methods raise UserError."""

    def __init__(self, depth: int, owner: Account | None, unused_ms: int | None) -> None:
        self._depth = depth
        self._before_ns = None if unused_ms is None else time.time_ns() - unused_ms * 1_000_000
        self._owner = owner
        self.unread = 0
        self.named: list[str] = []

    async def in_cluster(self, path: typed_paths.TypedPath, operator: Operator) -> Sums:
        tree = ClusterTree(operator.leader)
        try:
            return await self._add_up(tree, await tree.find(path.text, path.path))
        except PosixError as error:
            remedy = "name a path below a mount, or from the root of the filesystem"
            raise UserError(f"du: {path.text}: {error}: {remedy}") from error

    async def in_mount(self, path: str) -> Sums:
        before = self.unread
        try:
            found = await self._add_up(tree := MountedTree(path), tree.top)
        except OSError as error:
            remedy = "in a snapshot, use du(1)" if error.errno == errno.EOPNOTSUPP else "name a path that you may read"
            raise UserError(f"du: {path}: {error.strerror}: {remedy}") from error
        if self.unread > before and self._is_all_of_owner(path, found.get(Key(tree.top.place.path), Usage())):
            self.unread, self.named = before, self.named[:before]
        return found

    def _is_all_of_owner(self, path: str, found: Usage) -> bool:
        """Whether all of the owner's usage was found, so that unreadable directories, such as others' homes, have
        none."""
        if self._owner is None or self._before_ns is not None:
            return False
        try:
            total = mount_attributes.read(path, mount_attributes.quota_of(self._owner), AccountStatus).usage
        except PermissionError:
            return False
        return found.inodes >= total.inodes and found.size_bytes >= total.size_bytes

    async def _add_up(self, tree: Tree, top: Entry) -> Sums:
        sums = TreeSums(tree, self._depth, self._report)
        if self._owner is None and self._before_ns is None:
            return await sums.of_all(top)
        return await sums.of_some(top, self._counts, by_user=self._before_ns is not None)

    def _counts(self, entry: Entry) -> bool:
        """Only regular files have access times that tell of their use."""
        if self._before_ns is not None and not (entry.is_regular and entry.used_ns < self._before_ns):
            return False
        owner = self._owner
        return owner is None or owner.id == (entry.uid if owner.kind is AccountKind.USER else entry.gid)

    def _report(self, path: str, reason: str) -> None:
        self.unread += 1
        if self.unread <= _UNREAD_NAMED_MAX:
            self.named.append(f"du: {path}: {reason}")


def _owner(user: str | None, group: str | None, *, mine: bool) -> Account | None:
    """Return the user or group that the options name, if any. Raises UserError."""
    if mine + (user is not None) + (group is not None) > 1:
        raise UserError("du: name one of --mine, --user USER and --group GROUP")
    if mine:
        return Account(AccountKind.USER, os.geteuid())
    return None if user is None and group is None else owner_named("du", user, group)


def as_json(key: Key, used: Usage) -> dict[str, str | int | None]:
    """``user`` and ``uid`` are null unless the sums are by user."""
    user = None if key.uid is None else readable.user(key.uid)
    return {"path": key.path, **msgspec.structs.asdict(used), "user": user, "uid": key.uid}
