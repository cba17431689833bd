"""`shoal scratch`: directories whose removed files are freed at once, whose unused files expire, or that are caches."""

import errno
import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final

import trio
import typer
from msgspec.structs import replace

from shoalfs.base import values
from shoalfs.base.errors import NotAllowed, PosixError, ShoalError, UserError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import MIB
from shoalfs.cli import readable
from shoalfs.cli.commands.quotas.accounts import Subject, at_path, names_of
from shoalfs.cli.commands.quotas.expiring import FromLeader, FromMount, Source, files_below
from shoalfs.cli.commands.quotas.trees import Place
from shoalfs.cli.options import ClusterOptions, YesOption, confirm, parsed
from shoalfs.cli.output import Format, JsonList, OutputOption, print_json, print_line, print_rows
from shoalfs.host import mount_attributes, typed_paths, usable_mounts
from shoalfs.host.connection import Operator, Reach, call
from shoalfs.mds import messages as m
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

PathArgument = Annotated[str, typer.Argument(metavar="PATH", help=f"A directory {typed_paths.HELP}.")]
_REMEDIES: Final = {
    errno.ENOTEMPTY: "name a new directory",
    errno.EINVAL: "give another --evict-above",
    errno.ENOSPC: "set it on a directory above several of them",
}
_UNUSED_TITLES: Final = {"size_bytes": "unused", "files": "files", "user": "user"}
_EXPIRING_TITLES: Final = {"expires_ns": "expires", "size_bytes": "size", "user": "user", "path": "path"}
_SHOWN_MAX: Final = 1_000  # files in a table
_UNREAD_NAMED_MAX: Final = 10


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
    expire: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Move files to the trash that nobody has opened or changed for so long, such as 30d; or never. Ages "
            "count from now.",
        ),
    ] = None,
    job_quotas: Annotated[
        bool | None,
        typer.Option(help="Let root and the directory's owner set quotas on the directories in it, through any mount."),
    ] = None,
    yes: YesOption = False,
) -> None:
    """Make a directory a scratch directory. Files that are removed below it skip the trash and the mass-deletion limit,
    and their space is free within seconds. Settings that are not given stay. It asks first if a smaller size would
    evict files, and before a new expiry it walks the tree and shows what is unused."""
    typed_paths.check_not_root("scratch set", path)
    size_bytes = 0 if evict_above is None else _cache_bytes(evict_above)
    expire_ms = None if expire is None else _expire_ms(expire)
    subject = at_path(path)

    async def change(operator: Operator) -> None:
        before = await (quotas := QuotaClient(operator.leader)).get(subject.which)
        rule = old = await _rule_of(operator, before.account)
        rule = rule if expire_ms is None else replace(rule, expire_ms=expire_ms)
        rule = rule if job_quotas is None else replace(rule, has_job_quotas=job_quotas)
        if rule != old:
            await _check_cluster(operator, path, rule, old)
        kept_bytes = before.quota.evict_above_bytes if before.quota else 0
        await quotas.set_scratch(before.account, is_scratch=True, evict_above_bytes=size_bytes or kept_bytes)
        if rule != old:
            await quotas.set_scratch_rule(rule)

    reach = cluster.locate(subject.path)
    if size_bytes and not yes:
        found = _ask(reach, subject, partial(_state, subject))
        if size_bytes < min(found["evict_above_bytes"] or 0, found["used_bytes"]):
            excess = readable.size(found["used_bytes"] - size_bytes)
            confirm(f"scratch set: {_as_text(path, found)}; {readable.size(size_bytes)} evicts {excess} at once")
    if expire_ms and not yes:
        _show_unused(path, expire_ms, _ask(reach, subject, partial(_unused, subject, expire_ms)))
    _ask(reach, subject, change)
    say(_as_text(path, _ask(reach, subject, partial(_state, subject))))


@app.command()
def unset(cluster: ClusterOptions, path: PathArgument) -> None:
    """Make a scratch directory or a cache an ordinary directory again. Its files stay."""
    subject = at_path(path)
    reach = cluster.locate(subject.path)
    _ask(reach, subject, lambda operator: QuotaClient(operator.leader).set_scratch(subject.which, is_scratch=False))
    say(_as_text(path, _ask(reach, subject, partial(_state, subject))))


@app.command()
def get(
    cluster: ClusterOptions,
    path: PathArgument,
    expiring: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="List the files below it that expire within so long, such as 7d."),
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show whether a directory is in a scratch directory or a cache, when its files expire, and how full that cache is.
    Any user may query a path inside a mount. The list exits with 1 if a directory below cannot be read."""
    subject = at_path(path)
    soon = None if expiring is None else _Soon(parsed("scratch get: --expiring", expiring, values.retention_ms), output)
    cluster = cluster.at(subject.path)
    try:
        found = _ask(reach := cluster.locate(subject.path), subject, partial(_state, subject))
    except Exception as error:
        if cluster.is_named or subject.mount is None or not usable_mounts.may_answer(error, subject.mount):
            raise
        found = _state_in_mount(path)
        if soon is not None:
            trio.run(soon.find, FromMount(), Place(path, 0))
    else:
        if soon is not None:
            _ask(reach, subject, partial(soon.find_in_cluster, subject))
    if soon is not None:
        soon.show(_as_text(path, found))
    elif output is Format.JSON:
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
    return min(max(1, size_bytes), m.LIMIT_MAX)


def _expire_ms(text: str) -> int:
    """Return 0 for never. Raises UserError."""
    option = "scratch set: --expire"
    if text.strip().lower() == "never" or values.is_none(text):
        return 0
    if not m.EXPIRE_MS_MIN <= (expire_ms := parsed(option, text, values.retention_ms)) <= m.EXPIRE_MS_MAX:
        raise UserError(f"{option} {text}: give a time from a second to ten years, or never")
    return expire_ms


def _ask[T](reach: Reach, subject: Subject, work: Callable[[Operator], Awaitable[T]]) -> T:
    """Run ``work`` with the leader. Raises UserError if the metadata service refuses it, and transport errors."""

    async def asked(operator: Operator) -> T:
        try:
            return await work(operator)
        except PosixError as error:
            remedy = _REMEDIES.get(error.errno, "name a directory in shoalfs")
            raise UserError(f"scratch: {subject.name}: {error}: {remedy}") from error
        except NotAllowed as error:
            if isinstance(error.__cause__, PermissionError):
                raise
            raise UserError(f"scratch: {subject.name}: the cluster refuses ({error}): it takes an operator") from error

    return call(reach, asked)


# --- rules --------------------------------------------------------------------------------------------------


async def _rule_of(operator: Operator, account: m.Account) -> m.ScratchRule:
    """The directory's own rule."""
    ino = InodeId(account.id)
    status = await FromLeader(operator.leader).status(Place("", ino))
    return m.ScratchRule(ino, status.expire_ms, status.has_job_quotas) if status.levels == 0 else m.ScratchRule(ino)


async def _check_cluster(operator: Operator, path: str, rule: m.ScratchRule, old: m.ScratchRule) -> None:
    """Refuse a rule before the directory changes at all. Raises UserError."""
    status = await operator.leader.ask(m.STATUS, m.GetStatus())
    if rule.expire_ms not in (0, old.expire_ms) and not status.upkeep.trash_retention_ms:
        remedy = "run `shoal trash retention 7d` first"
        raise UserError(f"scratch set: {path}: expired files go to the trash, and the cluster has none: {remedy}")


async def _unused(subject: Subject, expire_ms: int, operator: Operator) -> dict[int, m.Usage] | None:
    """By user, what is unused for so long, as far as is known. None: the directory has this expiry, or is empty."""
    status = await QuotaClient(operator.leader).get(subject.which)
    if (old := await _rule_of(operator, status.account)).expire_ms == expire_ms:
        return None
    await _check_cluster(operator, subject.name, replace(old, expire_ms=expire_ms), old)
    if not status.usage.files:
        return None

    def fail(path: str, reason: str) -> None:
        raise UserError(f"scratch set: {path}: {reason}: run `shoal fsck`")

    sums, before_ns = defaultdict[int, m.Usage](m.Usage), time.time_ns() - expire_ms * 1_000_000
    source, top, linked = FromLeader(operator.leader), Place(subject.name, old.ino), set[int]()
    async for _, file, _ in files_below(source, top, fail, enters_scratch=False):
        if max(file.atime_ns, file.mtime_ns) < before_ns and file.ino not in linked:
            linked.update([file.ino] * (file.nlink > 1))
            sums[file.uid].size_bytes += file.counted_bytes
            sums[file.uid].files += 1
    return sums


def _show_unused(path: str, expire_ms: int, sums: dict[int, m.Usage] | None) -> None:
    """Show what would go, and ask. Raises as :func:`confirm`."""
    if sums is None:
        return
    ranked = sorted(sums.items(), key=lambda item: -item[1].size_bytes)
    rows = [{"size_bytes": one.size_bytes, "files": one.files, "user": readable.user(uid)} for uid, one in ranked]
    if rows:
        print_rows(Format.TABLE, rows, _UNUSED_TITLES)
    files, size_bytes = sum(one.files for one in sums.values()), sum(one.size_bytes for one in sums.values())
    period = readable.period(expire_ms)
    confirm(
        f"scratch set: {path}: {files} files ({readable.size(size_bytes)}) are unused for {period} by their access "
        f"times; from {readable.date(time.time_ns() + expire_ms * 1_000_000)} on, these and all other files that "
        "nobody has used since now go to the trash"
    )


# --- the state of a directory -------------------------------------------------------------------------------


async def _state(subject: Subject, operator: Operator) -> dict[str, Any]:
    quotas = QuotaClient(operator.leader)
    ino = InodeId((account := await quotas.account(subject.which)).id)
    while not (inode := (await operator.leader.ask(m.GETATTR, m.GetAttr(ino))).inode).is_scratch:
        if ino == ROOT_INODE:
            return as_json(None, await quotas.get(account), m.ScratchStatus())
        ino = inode.parent
    top, scratch = m.Account(m.AccountKind.DIRECTORY, ino), await FromLeader(operator.leader).status(Place("", ino))
    return as_json((await names_of(operator, [top])).get(top), await quotas.get(top), scratch)


def _state_in_mount(path: str) -> dict[str, Any]:
    """The usage is that of ``path`` if the caller may not read the scratch directory. Raises UserError."""
    try:
        used = mount_attributes.read(path, mount_attributes.QUOTA, m.AccountStatus)
        scratch = mount_attributes.read(path, mount_attributes.SCRATCH, m.ScratchStatus)
        if scratch.levels is None:
            return as_json(None, used, scratch)
        top = os.path.normpath(os.path.join(os.path.realpath(path), *[".."] * scratch.levels))
        if os.stat(top).st_dev != os.stat(path).st_dev:
            return as_json("above the mount", used, scratch)
        with suppress(PermissionError):
            used = mount_attributes.read(top, mount_attributes.QUOTA, m.AccountStatus)
    except OSError as error:
        is_old = error.errno == errno.EPROTO
        remedy = "ask an operator, until the servers are upgraded" if is_old else "name a directory that you may read"
        raise UserError(f"scratch get: {path}: {error.strerror}: {remedy}") from error
    return as_json(top, used, scratch)


def as_json(top: str | None, status: m.AccountStatus, scratch: m.ScratchStatus) -> dict[str, Any]:
    """Return the JSON of a path's scratch state. ``top`` is the nearest scratch directory at or above the path."""
    return {
        "scratch_directory": top,
        "used_bytes": status.usage.size_bytes,
        "evict_above_bytes": (status.quota.evict_above_bytes if status.quota else 0) or None,
        "expire_ms": scratch.expire_ms or None,
        "expiry_paused": (scratch.paused if scratch.expire_ms else "") or None,
        "has_job_quotas": scratch.has_job_quotas,
    }


def _as_text(path: str, found: dict[str, Any]) -> str:
    top, size_bytes = found["scratch_directory"], found["evict_above_bytes"]
    parts = [f"scratch directory {top}" if top else "ordinary directory"]
    if size_bytes:
        parts = [f"cache {top}, {readable.size(found['used_bytes'])} of {readable.size(size_bytes)} in use"]
    if found["has_job_quotas"]:
        parts.append("with job quotas")
    if found["expire_ms"]:
        parts.append(f"files go to the trash when they are unused for {readable.period(found['expire_ms'])}")
    if found["expiry_paused"]:
        parts.append(f"not now, because {found['expiry_paused']}")
    return f"{path}: {'; '.join(parts)}"


# --- what expires soon --------------------------------------------------------------------------------------


class _Soon:
    """Lists the files that expire within a time. JSON is printed as they are found; a table has the first to go."""

    def __init__(self, within_ms: int, output: Format) -> None:
        self._within_ms = within_ms
        self._json = JsonList() if output is Format.JSON else None
        self._rows: list[dict[str, Any]] = []
        self._files = self._size_bytes = self._unread = 0

    async def find_in_cluster(self, subject: Subject, operator: Operator) -> None:
        account = await QuotaClient(operator.leader).account(subject.which)
        await self.find(FromLeader(operator.leader), Place(subject.name, account.id))

    async def find(self, source: Source, top: Place) -> None:
        now_ns = time.time_ns()
        async for path, file, status in files_below(source, top, self._report, enters_scratch=True):
            left_ns = status.left_ns(file)
            if left_ns is None or left_ns - _slack_ns(status) > self._within_ms * 1_000_000:
                continue
            self._files, self._size_bytes = self._files + 1, self._size_bytes + file.counted_bytes
            self._rows.append(expiring_json(path, file, now_ns + max(0, left_ns - _slack_ns(status))))
            if len(self._rows) >= 2 * _SHOWN_MAX:
                self._cut()
        self._cut()

    def _cut(self) -> None:
        if self._json is not None:
            self._json.add(self._rows)
        self._rows = [] if self._json else sorted(self._rows, key=lambda row: row["expires_ns"])[:_SHOWN_MAX]

    def _report(self, path: str, reason: str) -> None:
        self._unread += 1
        if self._unread <= _UNREAD_NAMED_MAX:
            say(f"scratch get: {path}: {reason}")

    def show(self, state: str) -> None:
        """Raises ShoalError if the list lacks directories."""
        if self._json is not None:
            self._json.end()
        elif self._rows:
            print_rows(Format.TABLE, self._rows, _EXPIRING_TITLES)
        say(state)
        more = f"; the first {_SHOWN_MAX} are shown: --json lists all" * (not self._json and self._files > _SHOWN_MAX)
        within = readable.period(self._within_ms)
        say(
            f"{self._files} files ({readable.size(self._size_bytes)}) expire within {within} unless they are used{more}"
        )
        if self._unread:
            raise ShoalError(f"scratch get: {self._unread} of the directories cannot be read, so the list lacks them")


def _slack_ns(status: m.ScratchStatus) -> int:
    """Files stay a little longer than the expiry, and the leader's count of the time lags. Users are told the earlier
    time."""
    return m.lifetime_ns(status.expire_ms) - status.expire_ms * 1_000_000


def expiring_json(path: str, file: m.Inode, expires_ns: int) -> dict[str, Any]:
    user = readable.user(file.uid)
    return {"path": path, "expires_ns": expires_ns, "size_bytes": file.counted_bytes, "user": user, "uid": file.uid}
