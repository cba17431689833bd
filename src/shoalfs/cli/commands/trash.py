"""`shoal trash`: lists, restores and deletes removed files, which are kept for a while."""

import os
import pwd
import re
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from time import time_ns
from typing import Annotated, Any, Final, NamedTuple

import trio
import typer

from shoalfs.base import values
from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError, UserError, leaves
from shoalfs.cli import readable
from shoalfs.cli.commands import trash_choice, trash_purge, trash_restore
from shoalfs.cli.commands.trash_sources import MountedTrash, OperatorsTrash, Source, is_within
from shoalfs.cli.filesystems import safeguards
from shoalfs.cli.options import ClusterOptions, YesOption, confirm, parsed
from shoalfs.cli.output import Format, JsonList, OutputOption, print_json, print_line
from shoalfs.host import mountinfo, trash_attribute, typed_paths, usable_mounts
from shoalfs.host.connection import ClusterChoice, Operator, Reach, call, locate
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.host.typed_paths import TypedPath
from shoalfs.mds.messages import (
    FROM_SCRATCH,
    LIST_TRASH,
    LOST,
    REPLACEMENT,
    ListTrash,
    Op,
    Trashed,
    TrashKind,
    TrashListing,
    Upkeep,
)
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)
_NOTHING: Final = "the trash has nothing with this path: see `shoal trash list`"
_ROW: Final = "{:>26}  {:<8}  {:>10}  {:>8}  {:<10}  {}"  # fixed widths, so that millions of rows need not be held
_PATH_BYTES_MAX: Final = 4096  # as PATH_MAX; the leader follows no longer one
_SECONDS: Final = re.compile(r"(?<![\d:+-])\d{1,2}:\d\d:\d\d(?:[.,](\d{1,6}))?")
_EPOCH: Final = datetime.fromtimestamp(0, UTC)

SinceOption = Annotated[
    str | None,
    typer.Option(metavar="TIME", help="Only what was removed since a time such as today or 15:00, or an age: 2h."),
]
UntilOption = Annotated[
    str | None, typer.Option(metavar="TIME", help="Only what was removed up to this time, as `list` shows it.")
]
UserOption = Annotated[str | None, typer.Option("--user", metavar="USER", help="Only what this user owns.")]


class _Way(NamedTuple):
    """How a command gets to the trash: as an operator of ``reach``, or else through ``mount``."""

    reach: Reach | None
    mount: mountinfo.Mount | None = None

    def path_of(self, typed: TypedPath) -> bytes:
        """The path as its source names it. Raises UserError if it is out of reach."""
        if self.mount is None:
            assert self.reach is not None
            _check_cluster(self.reach, typed)
            return os.fsencode(typed.path)
        if typed.mount is not None:
            if typed.mount.device != self.mount.device:
                raise UserError(f"trash: {typed.text}: it is in another mount: name a path in {self.mount.point}")
            return os.fsencode(typed.local)
        if (local := _local(self.mount, typed.path)) is None:
            raise UserError(f"trash: {typed.text}: {self.mount.point} does not show it: name a path in a mount")
        return local

    def run[T](self, work: Callable[[Source], Awaitable[T]]) -> T:
        if self.mount is not None:
            return trio.run(work, MountedTrash(os.fsencode(self.mount.point)))
        assert self.reach is not None
        return call(self.reach, lambda operator: work(OperatorsTrash(operator)))


@app.command("list")
def list_(
    cluster: ClusterOptions,
    path: Annotated[
        str | None, typer.Argument(metavar="PATH", help=f"Only this path and what was below it: {typed_paths.HELP}.")
    ] = None,
    since: SinceOption = None,
    until: UntilOption = None,
    user: UserOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the files in the trash, oldest first. Operators see all. Other users see, through their mount, the files
    that they own or have removed, in directories that they may write to."""
    query, typed = _query(since, until, user), None if path is None else _read(path)
    way = _way(cluster, typed)
    top = way.path_of(typed) if typed else os.fsencode("/" if way.mount is None else way.mount.point)

    rows, count, withheld = JsonList(), 0, 0

    def print_page(page: TrashListing) -> None:
        nonlocal count, withheld
        items = [item for item in page.items if item.kind is not TrashKind.RESTORED and item.removal != FROM_SCRATCH]
        if output is Format.JSON:
            rows.add([as_json(item) for item in items])
        else:
            _print_rows(items, is_first=not count)
        count, withheld = count + len(items), withheld + page.withheld

    way.run(lambda source: source.search(top, query, print_page))
    if output is Format.JSON:
        rows.end()
    elif not count:
        say(f"the trash has nothing {'' if way.mount is None else 'of yours '}from {os.fsdecode(top)} that matches")
    if withheld:
        say(_withheld(withheld))


@app.command()
def restore(
    cluster: ClusterOptions,
    path: Annotated[str, typer.Argument(metavar="PATH", help=f"A path {typed_paths.HELP}.")],
    to: Annotated[
        str | None, typer.Option(metavar="PATH", help="Restore to this path instead. Its parent directory must exist.")
    ] = None,
    removal: Annotated[
        list[str] | None,
        typer.Option(metavar="ID", help="Undo this removal of `list`, or those by a program such as rm. Repeatable."),
    ] = None,
    takes_all: Annotated[
        bool, typer.Option("--all", help="The newest file of each path, also stale journals and locks of programs.")
    ] = False,
    since: SinceOption = None,
    until: UntilOption = None,
    user: UserOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore a removed file, or a directory as it was before its last removal. If it is not clear which names went
    together, nothing is restored, and the removals to choose from are listed. Nothing that exists is replaced. Users
    who are no operators restore what `list` shows them. It fails if a part of the removal does not come back."""
    query, typed = _query(since, until, user), _read(path)
    asked = trash_choice.Asked(frozenset(removal or ()), takes_all)
    way = _way(cluster, typed)
    top, place = way.path_of(typed), None if to is None else _destination(way, to)

    def on_restored(name: bytes, is_directory: bool) -> None:
        if is_directory and (local := name if way.mount is not None else _local(typed.mount, os.fsdecode(name))):
            _renew(local)
        if output is Format.TABLE:
            say(f"restored {os.fsdecode(name)}")

    async def restore_path(source: Source) -> trash_restore.Report:
        report = await trash_restore.restore(source, top, place, query, asked, on_restored)
        if not report.has_found and way.mount is None and (listed := _as_listed(path)) and listed != top:
            report = await trash_restore.restore(source, listed, place, query, asked, on_restored)
        return report

    report = way.run(restore_path)
    if not report.has_found:
        raise UserError(f"trash: {path}: {_NOTHING}" + f"; {_dropped(report.dropped_ns)}" * bool(report.dropped_ns))
    if output is Format.JSON:
        print_json(report_as_json(report))
    _raise_failures(path, report)


@app.command()
def purge(
    cluster: ClusterOptions,
    path: Annotated[
        str | None, typer.Argument(metavar="PATH", help="A removed file, or a directory with everything below it.")
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="Purge all of the trash, or all of yours.")] = False,
    user: UserOption = None,
    yes: YesOption = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Permanently delete files from the trash. Their space is freed soon after their last close. Users who are no
    operators purge the files that they own. It asks first if PATH ends with a slash, as an empty variable leaves it."""
    if (path is None) is not everything:
        raise UserError("trash purge: name a PATH, or use --all")
    query, typed = _query(None, None, user), None if path is None else _read(path)
    if typed is not None and typed.path == "/":
        raise UserError(
            f"trash purge: {path} is the whole filesystem, as an empty variable leaves it: use --all for that"
        )
    way = _way(cluster, typed)
    if cluster.is_named and not (named := locate(cluster.mds, cluster.config, cluster.state)).config:
        way = _Way(named)  # a path in another cluster's mount is refused
    if way.mount is not None:
        if query.uid not in (None, os.geteuid()):
            raise UserError(f"trash purge: --user {user}: only operators can purge the files of others")
        query = ListTrash(uid=os.geteuid())
    top = way.path_of(typed) if typed else os.fsencode("/" if way.mount is None else way.mount.point)
    plan = way.run(partial(plan_purge, top=top, query=query, typed=path if way.mount is None else None))
    if path is not None and not (plan.count or plan.kept):
        raise UserError(
            f"trash: {path}: {_NOTHING}" + ("" if way.mount is None else "; you can purge only what you own")
        )
    if path is not None and path.endswith("/") and not yes and plan.count:
        confirm(f"trash purge: {path} ends with a slash, and this purges all that was removed there: {_amount(plan)}")
    way.run(partial(trash_purge.purge, plan=plan))
    if output is Format.JSON:
        print_json(purged_as_json(plan.count))
    else:
        say(f"purged {plan.count} entries {'' if way.mount is None else 'of yours '}from the trash")
    if plan.kept:
        say(f"{plan.kept} directories stay until they expire, because files of others may have been in them")


async def plan_purge(source: Source, *, top: bytes, query: ListTrash, typed: str | None) -> trash_purge.Plan:
    """``typed``: the path as an operator has written it. Raises UserError if that has two meanings."""
    if (
        typed
        and (listed := _as_listed(typed))
        and listed != top
        and (await trash_purge.find(source, listed, query)).count
    ):
        meanings = f"shoal://{os.fsdecode(top)[1:]} or shoal://{typed.lstrip('/')}"
        raise UserError(f"trash: {typed}: this is a path in a mount, and another in the cluster: write {meanings}")
    return await trash_purge.find(source, top, query)


@app.command()
def retention(
    cluster: ClusterOptions,
    duration: Annotated[
        str | None, typer.Argument(help="Retention period, such as 7d, 12h or 30min; 0 disables the trash.")
    ] = None,
    yes: YesOption = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show or set how long deleted files stay in the trash. A new value also applies to files that are already
    there, so it asks first if a shorter one would purge some. A value for main also goes to the filesystems that were
    never given one, unless --filesystem is there."""
    reach = cluster.locate()
    if duration is not None:
        request = Upkeep(trash_retention_ms=(new_ms := parsed("trash retention", duration, values.retention_ms)))
        if not yes and (plan := call(reach, partial(_outlived, retention_ms=new_ms))).count:
            confirm(f"trash retention: {readable.period(new_ms) if new_ms else 0} purges at once: {_amount(plan)}")
        call(reach, lambda operator: mutate(operator, Op.SET_UPKEEP, request))
    kept_ms = call(reach, ask_status).upkeep.trash_retention_ms or 0
    if output is Format.JSON:
        print_json(retention_as_json(kept_ms))
    else:
        print_line(_kept(kept_ms))

    def cover(other: Reach, name: str) -> None:
        if other.filesystem:
            own_ms = call(other, ask_status).upkeep.trash_retention_ms
            if own_ms is None and duration is not None and kept_ms:
                call(other, lambda operator: mutate(operator, Op.SET_UPKEEP, Upkeep(trash_retention_ms=kept_ms)))
                own_ms = kept_ms
            say(f"{name}: {_kept(own_ms)}")

    try:
        if not (reach.filesystem or safeguards.is_narrowed(cluster)):
            safeguards.for_each(cluster, cover)
    except ShoalError as error:
        if duration is not None:
            raise
        say(str(error))  # what was asked for is printed


def _kept(retention_ms: int | None) -> str:
    return f"removed files are {f'kept for {readable.period(retention_ms)}' if retention_ms else 'not kept'}"


async def _outlived(operator: Operator, *, retention_ms: int) -> trash_purge.Plan:
    """What the leader would purge under a new retention, if that is shorter."""
    if retention_ms >= ((await ask_status(operator)).upkeep.trash_retention_ms or 0):
        return trash_purge.Plan()
    until_ns = max(0, time_ns() - retention_ms * 1_000_000) if retention_ms else None
    return await trash_purge.find(OperatorsTrash(operator), b"/", ListTrash(until_ns=until_ns))


def _amount(plan: trash_purge.Plan) -> str:
    names = sorted(map(readable.user, plan.owners))
    owners = ", ".join(names[:5]) + (f" and {len(names) - 5} more users" if len(names) > 5 else "")
    return f"{plan.count} entries with {readable.size(plan.size_bytes)}, of {owners}"


def _read(path: str) -> TypedPath:
    if len(os.fsencode(path)) > _PATH_BYTES_MAX:
        raise UserError(f"trash: {path[:60]}...: it is longer than {_PATH_BYTES_MAX} bytes: name a directory above it")
    if is_within(os.fsencode(path), LOST):  # as an operator has copied it from the list
        return TypedPath(path, path.rstrip("/"))
    return typed_paths.read_path(path, follow=False)


def _query(since: str | None, until: str | None, user: str | None) -> ListTrash:
    return ListTrash(
        after_ns=0 if since is None else _time_ns("--since", since),
        until_ns=None if until is None else _time_ns("--until", until) + _last_digit_ns(until),
        uid=None if user is None else _uid(user),
    )


def _time_ns(option: str, text: str) -> int:
    at = parsed(option, text, partial(values.past_time, now=datetime.now(UTC)))
    return (at - _EPOCH) // timedelta(microseconds=1) * 1_000


def _last_digit_ns(text: str) -> int:
    """How long a time with seconds lasts. So that of an entry includes the entry, also if it is cut short."""
    found = _SECONDS.search(text)
    return 0 if found is None else int(10 ** (9 - len(found[1] or "")))


def _uid(user: str) -> int:
    try:
        return int(user) if user.isascii() and user.isdigit() and len(user) <= 10 else pwd.getpwnam(user).pw_uid
    except KeyError, ValueError:
        raise UserError(f"trash: --user {user}: no such name on this machine: give the numeric id") from None


def _way(cluster: ClusterChoice, typed: TypedPath | None) -> _Way:
    """As an operator if the options name a cluster, or if the servers admit this process as one."""
    mount, cluster = None if typed is None else typed.mount, cluster.at(typed)
    if cluster.is_named:
        return _Way(cluster.locate(typed))
    try:
        reach = cluster.locate(typed)
        call(reach, lambda operator: operator.leader.call(LIST_TRASH, ListTrash(count=1, until_ns=0)))
    except Exception as error:
        is_cut_off = mount is not None and all(
            isinstance(one, PeerUnreachable | DeadlineExceeded) for one in leaves(error)
        )
        if (
            not (is_cut_off or usable_mounts.may_answer(error, mount))
            or (mount := mount or _mount_for(cluster, typed)) is None
        ):
            raise
        return _Way(None, mount)
    return _Way(reach)


def _check_cluster(reach: Reach, typed: TypedPath) -> None:
    """Raise UserError for a path in a mount of another cluster: in this one, it would be that of other files."""
    if typed.mount is not None and {*typed.mount.mds, *locate(None, None, None, typed.mount).mds}.isdisjoint(reach.mds):
        raise UserError(
            f"trash: {typed.text}: it is in a mount of another cluster than that at {reach.mds[0]}: "
            "leave out --mds, --config and --state, or write shoal://PATH"
        )


def _mount_for(cluster: ClusterChoice, typed: TypedPath | None) -> mountinfo.Mount | None:
    """Return a mount to ask: that of the working directory unless an option names a filesystem, or else one of the
    chosen filesystem; if possible one that shows the path.
    """
    here = mountinfo.mount_of(os.path.realpath("/proc/self/cwd"), mountinfo.mounts())
    is_here = here is not None and here.is_shoal and not cluster.filesystem
    mounts = [here] if here is not None and is_here else cluster.mounts()

    def fitness(mount: mountinfo.Mount) -> tuple[bool, bool, int]:
        shown = mountinfo.path_inside(mount.point, mount)
        return typed is None or _local(mount, typed.path) is not None, not mount.is_read_only, -len(shown)

    return max(mounts, key=fitness, default=None)


def _local(mount: mountinfo.Mount | None, path: str) -> bytes | None:
    """Where the mount shows a path of the cluster, if it does."""
    if mount is None or not is_within(os.fsencode(path), os.fsencode(top := mountinfo.path_inside(mount.point, mount))):
        return None
    return os.fsencode(os.path.normpath(os.path.join(mount.point, path.removeprefix(top).strip("/"))))


def _renew(directory: bytes) -> None:
    try:
        trash_attribute.renew(directory)
    except OSError as error:
        say(
            f"trash: {os.fsdecode(directory)}: it is restored, but a program stood in it when it was removed, and this "
            f"mount shows it empty ({error.strerror}): use another mount, or mount again"
        )


def _destination(way: _Way, to: str) -> bytes:
    typed = _read(to)
    if typed.path == "/" or not typed.path.startswith("/"):
        raise UserError(f"trash: --to {to}: expected the new PATH, including its name")
    return way.path_of(typed)


def _as_listed(typed: str) -> bytes | None:
    """What a path means that an operator has copied from `trash list`, also if it happens to lead into a mount."""
    return b"/" + os.fsencode(typed).strip(b"/") if typed.startswith("/") else None


def _print_rows(items: list[Trashed], *, is_first: bool) -> None:
    if items and is_first:
        print_line(_ROW.format("removed", "removal", "size", "inode", "user", "path"))
    for item in items:
        size = "directory" if item.inode.is_dir else readable.size(item.inode.size_bytes)
        size = "purged" if item.kind is TrashKind.PURGED else size
        removal = "replaced" if item.removal == REPLACEMENT else trash_choice.id_of(item.removal) or "-"
        at, owner = readable.exact_date(item.deleted_ns), readable.user(item.inode.uid)
        print_line(_ROW.format(at, removal, size, item.inode.ino, owner, os.fsdecode(item.path)))


def _withheld(count: int) -> str:
    return f"you have removed {count} more there that you may not read or put back: ask their owners, or an operator"


def _dropped(dropped_ns: int) -> str:
    when = readable.date(dropped_ns)
    return (
        f"files may be missing: some that were removed up to {when} were purged early, as the metadata store was full"
    )


def _raise_failures(path: str, report: trash_restore.Report) -> None:
    if report.is_in_doubt:
        for one in report.candidates:
            paths = ", ".join(map(os.fsdecode, one.paths))
            by = f"by {one.program}" if one.program else "by an unknown program"
            say(f"{one.options}: {one.entries} entries, removed {readable.date(one.last_ns)} {by}: {paths}")
        remedy = "add the options of a line above" if report.candidates else "add --all"
        raise UserError(f"trash: {path}: it is not clear which removal to undo: {remedy}, or name a single file")
    if report.others:
        say(f"{report.others} entries of other removals stay in the trash: see `shoal trash list`, and --removal")
    lines = [f"{os.fsdecode(name)}: {reason}" for name, reason in report.failed]
    if report.left > 1:
        lines.append(f"{path}: {report.left} entries stay in the trash, for the reasons above")
    if report.withheld:
        lines.append(f"{path}: {_withheld(report.withheld)}")
    if report.dropped_ns:
        lines.append(f"{path}: {_dropped(report.dropped_ns)}")
    for line in lines[:-1]:
        say(f"trash: {line}")
    if lines:
        raise UserError(f"trash: {lines[-1]}")


def retention_as_json(kept_ms: int) -> dict[str, int]:
    return {"retention_ms": kept_ms}


def purged_as_json(count: int) -> dict[str, int]:
    return {"purged": count}


def report_as_json(report: trash_restore.Report) -> dict[str, Any]:
    return {
        "restored": [{"path": os.fsdecode(path)} for path in report.restored],
        "failed": [{"path": os.fsdecode(path), "error": reason} for path, reason in report.failed],
        "left": report.left,
        "withheld": report.withheld,
        "others": report.others,
        "candidates": [
            {"options": one.options, "last_ns": one.last_ns, "program": one.program, "entries": one.entries}
            for one in report.candidates
        ],
    }


def as_json(item: Trashed) -> dict[str, Any]:
    return {
        "path": os.fsdecode(item.path),
        "inode": item.inode.ino,
        "size_bytes": item.inode.size_bytes,
        "directory": item.inode.is_dir,
        "deleted_ns": item.deleted_ns,
        "uid": item.inode.uid,
        "user": readable.user(item.inode.uid),
        "removed_by_uid": item.remover,
        "removal": trash_choice.id_of(item.removal),
        "program": os.fsdecode(item.removal.program) or None if item.removal else None,
        "purged": item.kind is TrashKind.PURGED,
    }
