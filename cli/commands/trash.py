"""`shoal trash`: lists, restores and deletes removed files, which are kept for a while."""

import os
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Final

import typer

from shoalfs.base import values
from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import TRASH_LIST_MAX
from shoalfs.cli import readable
from shoalfs.cli.options import ConfigOption, MdsOption, StateOption, parsed
from shoalfs.cli.output import Format, OutputOption, print_json, print_line, print_table
from shoalfs.host import typed_paths
from shoalfs.host.connection import Operator, Reach, call, locate
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.mds.messages import (
    LIST_TRASH,
    RESOLVE,
    ListTrash,
    Op,
    PurgeTrash,
    ResolvePath,
    RestoreTrash,
    Trashed,
    Upkeep,
)
from shoalfs.process.progress import Meter, say

app = typer.Typer(rich_markup_mode=None)
_NOTHING: Final = "no deleted file had this path: see `shoal trash list`"

PathArgument = Annotated[str, typer.Argument(metavar="PATH", help=f"A path {typed_paths.HELP}.")]


@app.command("list")
def list_(
    output: OutputOption = Format.TABLE, mds: MdsOption = None, config: ConfigOption = None, state: StateOption = None
) -> None:
    """List the files in the trash, oldest first."""
    items = call(locate(mds, config, state), fetch)
    if output is Format.JSON:
        print_json([as_json(item) for item in items])
        return
    print_table(
        ("removed", "size", "inode", "path"),
        [(readable.date(i.deleted_ns), _size(i), i.inode.ino, os.fsdecode(i.path)) for i in items],
    )


@app.command()
def restore(
    path: PathArgument,
    to: Annotated[
        str | None, typer.Option(metavar="PATH", help="Restore to this path instead. Its parent directory must exist.")
    ] = None,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Restore a removed file, or a directory with everything that was removed below it. If a path was removed more than
    once, the newest file is restored."""
    reach, inside = _locate(mds, config, state, path)
    other, place = (reach, None) if to is None else _locate(mds, config, state, to)
    if to is not None and typed_paths.read_path(to, follow=False).mount and set(other.mds).isdisjoint(reach.mds):
        raise UserError(f"trash: --to {to}: it is in another cluster: name a path in the same")
    names = call(reach, partial(restore_path, path=inside, to=place, typed=path))
    for name in names:
        say(f"restored {os.fsdecode(name)}")


@app.command()
def purge(
    path: Annotated[
        str | None, typer.Argument(metavar="PATH", help="A removed file, or a directory with everything below it.")
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="Purge everything in the trash.")] = False,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Permanently delete files from the trash. Their space is freed soon after their last close."""
    if (path is None) is not everything:
        raise UserError("trash purge: name a PATH, or use --all")
    reach, inside = (locate(mds, config, state), None) if path is None else _locate(mds, config, state, path)
    count = call(reach, partial(empty, path=inside, typed=path or ""))
    if path is not None and not count:
        raise UserError(f"trash: {path}: {_NOTHING}")
    say(f"purged {count} entries from the trash")


@app.command()
def retention(
    duration: Annotated[
        str | None, typer.Argument(help="Retention period, such as 7d, 12h, 30m or 90s; 0 disables the trash.")
    ] = None,
    output: OutputOption = Format.TABLE,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Show or set how long deleted files stay in the trash. A new value also applies to files that are already
    there."""
    reach = locate(mds, config, state)
    if duration is not None:
        request = Upkeep(trash_retention_ms=parsed("trash retention", duration, values.duration_ms))
        call(reach, lambda operator: mutate(operator, Op.SET_UPKEEP, request))
    kept_ms = call(reach, ask_status).upkeep.trash_retention_ms or 0
    if output is Format.JSON:
        print_json(retention_as_json(kept_ms))
    elif kept_ms:
        print_line(f"removed files are kept for {readable.period(kept_ms)}")
    else:
        print_line("removed files are not kept")


def _locate(mds: list[str] | None, config: str | None, state: str | None, text: str) -> tuple[Reach, bytes]:
    """The cluster, and the path in it."""
    found = typed_paths.read_path(text, follow=False)
    return locate(mds, config, state, found.mount), os.fsencode(found.path)


def retention_as_json(kept_ms: int) -> dict[str, int]:
    return {"retention_ms": kept_ms}


async def fetch(operator: Operator) -> list[Trashed]:
    """Everything in the trash, the oldest first."""
    items: list[Trashed] = []
    eof = False
    while not eof:
        after = (items[-1].deleted_ns, int(items[-1].inode.ino)) if items else (0, 0)
        page = (await operator.leader.call(LIST_TRASH, ListTrash(*after))).body
        items += page.items
        eof = page.eof or not page.items
    return items


def chosen(items: Sequence[Trashed], path: bytes) -> list[Trashed]:
    """What was removed at ``path`` and below it: for each path the newest, parents first."""
    wanted = b"/" + path.strip(b"/")
    below = wanted.rstrip(b"/") + b"/"
    newest = {item.path: item for item in items if item.path == wanted or item.path.startswith(below)}
    return [newest[name] for name in sorted(newest)]


def _as_listed(items: Sequence[Trashed], typed: str) -> list[Trashed]:
    """What a path means that was copied from `trash list`, also if it happens to lead into a mount."""
    return chosen(items, os.fsencode(typed)) if typed.startswith("/") else []


async def restore_path(operator: Operator, *, path: bytes, to: bytes | None, typed: str = "") -> list[bytes]:
    """Restore what was removed at ``path``. Returns the restored paths. Raises UserError at the first that fails."""
    items = await fetch(operator)
    found = chosen(items, path) or _as_listed(items, typed)
    if not found:
        raise UserError(f"trash: {os.fsdecode(path)}: {_NOTHING}")
    place = InodeId(0), b""
    if to is not None:
        directory, _, name = (b"/" + to.strip(b"/")).rpartition(b"/")
        if not name:
            raise UserError(f"trash: --to {os.fsdecode(to)}: expected the new PATH, including its name")
        try:
            place = (await operator.leader.call(RESOLVE, ResolvePath(directory or b"/"))).body.inode.ino, name
        except PosixError as error:
            raise UserError(f"trash: --to {os.fsdecode(to)}: {os.fsdecode(directory)}: {error}") from error
    done: list[bytes] = []
    back: set[InodeId] = set()
    above = {item.inode.ino: item for item in items}
    with Meter("restoring", "files", len(found)) as meter:
        for item in found:
            first = item is found[0]
            for parent in _parents_in_trash(item, above, back) if to is None or not first else ():
                await _restored(operator, RestoreTrash(parent.inode.ino), parent.path)
                back.add(parent.inode.ino)
                done.append(parent.path)
            if item.inode.ino not in back:
                request = RestoreTrash(item.inode.ino, *(place if first else ()))
                await _restored(operator, request, to if first and to is not None else item.path)
                back.add(item.inode.ino)
                done.append(item.path)
            meter.advance(1)
    return done


async def _restored(operator: Operator, request: RestoreTrash, path: bytes) -> None:
    """Restore one file or directory. Raises UserError with the path and the remedy."""
    try:
        await mutate(operator, Op.RESTORE_TRASH, request)
    except UserError as error:
        raise UserError(f"trash: {os.fsdecode(path)}: {error}: restore it elsewhere with --to PATH") from error


def _parents_in_trash(item: Trashed, above: dict[Any, Trashed], back: set[Any]) -> list[Trashed]:
    """The removed directories that have to be restored before ``item``, from the top."""
    chain: list[Trashed] = []
    while item.parent in above and item.parent not in back and len(chain) < len(above):
        item = above[item.parent]
        chain.append(item)
    return chain[::-1]


async def empty(operator: Operator, *, path: bytes | None, typed: str = "") -> int:
    items = await fetch(operator)
    if path is not None:
        if (listed := _as_listed(items, typed)) and listed != chosen(items, path):
            meanings = f"shoal://{os.fsdecode(path)[1:]} or shoal://{typed.lstrip('/')}"
            raise UserError(f"trash: {typed}: this is a path in a mount, and another in the cluster: write {meanings}")
        wanted = b"/" + path.strip(b"/")
        items = [i for i in items if i.path == wanted or i.path.startswith(wanted.rstrip(b"/") + b"/")]
    for start in range(0, len(items), TRASH_LIST_MAX):
        inos = tuple(item.inode.ino for item in items[start : start + TRASH_LIST_MAX])
        await mutate(operator, Op.PURGE_TRASH, PurgeTrash(inos))
    return len(items)


def as_json(item: Trashed) -> dict[str, Any]:
    return {
        "path": os.fsdecode(item.path),
        "inode": item.inode.ino,
        "size_bytes": item.inode.size_bytes,
        "directory": item.inode.is_dir,
        "deleted_ns": item.deleted_ns,
        "uid": item.inode.uid,
    }


def _size(item: Trashed) -> str:
    return "directory" if item.inode.is_dir else readable.size(item.inode.size_bytes)
