"""`shoal quota`: sets, shows and removes the limits of directories, users and groups, and shows who has the space."""

import errno
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Annotated, Any, Final

import typer
from msgspec.structs import replace

from shoalfs.base.errors import PosixError, UserError
from shoalfs.cli import readable
from shoalfs.cli.commands.quotas import typed_limits
from shoalfs.cli.commands.quotas.accounts import Order, Subject, choose, names_of, owner_name
from shoalfs.cli.commands.quotas.owners import Ranking
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_rows
from shoalfs.host import mount_attributes, usable_mounts
from shoalfs.host.connection import Operator, Reach, call
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.messages import AccountKind, AccountStatus, Limits
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

PathArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="PATH", help="A directory inside a mount, or its path from the root of the filesystem, such as /a/b."
    ),
]
UserOption = Annotated[
    str | None, typer.Option("--user", metavar="USER", help="Name or id of a user, instead of PATH.")
]
GroupOption = Annotated[
    str | None, typer.Option("--group", metavar="GROUP", help="Name or id of a group, instead of PATH.")
]
DefaultUserOption = Annotated[
    bool, typer.Option("--default-user", help="The default, for each user but root who has no quota of their own.")
]
DefaultGroupOption = Annotated[bool, typer.Option("--default-group", help="The same for groups.")]
SHOWN_MAX: Final = 1_000  # users or groups in a table
_JOB_REMEDY: Final = (
    "ask an operator; without one, only root and the owner of a scratch directory with --job-quotas may set the quotas "
    "of the directories in it"
)
_JOB_REMEDIES: Final[dict[int | None, str]] = {
    errno.EINVAL: "give no soft limit above a hard one",
    errno.ENODATA: "the mount has dropped the request, as in a handover: try again",
    errno.ENOENT: "make the directory first",
    errno.ENOTDIR: "name a directory",
    errno.EROFS: "use a mount that may write",
}
TITLES: Final = {
    "kind": "kind",
    "name": "name",
    "used_bytes": "used",
    "soft_limit_bytes": "soft",
    "limit_bytes": "limit",
    "used_files": "files",
    "soft_limit_files": "soft files",
    "limit_files": "file limit",
    "is_default": "default",
    "state": "state",
}


@app.command("set")
def set_(
    cluster: ClusterOptions,
    path: PathArgument = None,
    size: Annotated[
        str | None, typer.Option("--size", metavar="SIZE", help="Hard limit on bytes, such as 10TiB, or unlimited.")
    ] = None,
    files: Annotated[
        str | None,
        typer.Option(
            metavar="COUNT", help="Hard limit on the number of files and directories, such as 50M, or unlimited."
        ),
    ] = None,
    soft_size: Annotated[
        str | None,
        typer.Option(
            "--soft-size",
            "--soft",
            metavar="SIZE",
            help="Soft limit on bytes, which may be exceeded for the grace period.",
        ),
    ] = None,
    soft_files: Annotated[
        str | None,
        typer.Option(
            metavar="COUNT", help="Soft limit on files and directories, which may be exceeded for the grace period."
        ),
    ] = None,
    grace: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="Grace period: how long a soft limit may be exceeded, such as 12h; initially 7d."
        ),
    ] = None,
    user: UserOption = None,
    group: GroupOption = None,
    default_user: DefaultUserOption = False,
    default_group: DefaultGroupOption = False,
) -> None:
    """Set the limits of a directory, user or group, or a default. Limits that are not given stay as they hold now.
    Programs that exceed a limit get EDQUOT. A user or group with the limits `unlimited` is exempt from the default.
    It takes an operator, except for a directory in a scratch directory with `--job-quotas`."""
    subject = choose(path, user, group, default_user=default_user, default_group=default_group)
    given = {"--size": size, "--files": files, "--soft-size": soft_size, "--soft-files": soft_files, "--grace": grace}
    is_default = default_user or default_group
    fields, warnings = typed_limits.read(given, is_strict=is_default)
    status = _set(cluster, subject, fields)
    for warning in warnings:
        say(warning)
    row = as_json(subject.name, status, time.time_ns())
    used = f"; {readable.size(row['used_bytes'])} and {row['used_files']} files in use: {row['state']}"
    say(f"{subject.name}: {typed_limits.as_text(_limits_of(status))}{'' if is_default else used}")


def _set(cluster: ClusterOptions, subject: Subject, fields: Mapping[str, int | None]) -> AccountStatus:
    """As an operator, or else through the directory's mount. A prolog must not wait for sockets that it cannot see."""
    mount, cluster = None if cluster.is_named else subject.mount, cluster.at(subject.path)
    try:
        reach = cluster.locate(subject.path)
        if mount is None or not usable_mounts.has_no_socket(reach.mds):
            return _ask("set", reach, subject, partial(_change, subject, fields))
    except Exception as error:
        if mount is None or not usable_mounts.may_answer(error, mount):
            raise
    return _set_for_job(subject, fields)


async def _change(subject: Subject, fields: Mapping[str, int | None], quotas: QuotaClient) -> AccountStatus:
    """Removes the quota if no limit is left, unless it is needed as an exemption or as a cache's size."""
    before = await quotas.get(subject.which)
    account, limits = before.account, _changed_limits(subject, before, fields)
    is_owner = account.kind is not AccountKind.DIRECTORY and not account.is_default
    if limits.is_unlimited and not is_owner and not (before.quota and before.quota.evict_above_bytes):
        await quotas.remove(account)
        return await quotas.get(account)
    if is_owner and before.quota and before.quota.default_ns:
        say(f"{subject.name} leaves the default, and keeps those of its limits that you do not name")
    try:
        await quotas.set(account, limits)
    except PosixError as error:
        if not (is_owner and limits.is_unlimited and error.errno == errno.EINVAL):
            raise
        await quotas.remove(account)  # the cluster's version has no defaults, and no exemptions
    return await quotas.get(account)


def _set_for_job(subject: Subject, fields: Mapping[str, int | None]) -> AccountStatus:
    """Set a directory's quota through its mount. Raises UserError."""
    read = partial(mount_attributes.read, subject.name, mount_attributes.QUOTA, AccountStatus)
    try:
        before, above = read(), os.path.join(subject.name, os.pardir)
        if os.stat(above).st_dev != os.stat(subject.name).st_dev:
            raise PermissionError(errno.EPERM, "its mount does not show the directory above it")
        mount_attributes.set_job_quota(above, before.account.id, _changed_limits(subject, before, fields))
        return read()
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise mount_attributes.too_old(subject.name) from error
        raise UserError(
            f"quota set: {subject.name}: {error.strerror}: {_JOB_REMEDIES.get(error.errno, _JOB_REMEDY)}"
        ) from error


def _changed_limits(subject: Subject, before: AccountStatus, fields: Mapping[str, int | None]) -> Limits:
    limits = replace(_limits_of(before), **fields)
    if limits.is_unlimited and None not in fields.values():
        raise UserError(f"quota set: {subject.name}: --grace needs a limit: add --soft-size or --soft-files")
    return limits


def _limits_of(status: AccountStatus) -> Limits:
    return Limits() if status.quota is None else status.quota.limits


@app.command()
def get(
    cluster: ClusterOptions,
    path: PathArgument = None,
    user: UserOption = None,
    group: GroupOption = None,
    default_user: DefaultUserOption = False,
    default_group: DefaultGroupOption = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show the usage of a directory, user or group, and its limits if it has any. Where the cluster is mounted, any
    user may ask about their own usage, their groups, and directories that they may read."""
    subject = choose(path, user, group, default_user=default_user, default_group=default_group)
    cluster = cluster.at(subject.path)
    try:
        status = _ask("get", cluster.locate(subject.path), subject, lambda quotas: quotas.get(subject.which))
    except Exception as error:
        is_named = cluster.is_named
        if is_named or not usable_mounts.may_answer(error, subject.mount):
            raise
        status = _ask_mount(cluster, subject, error)
    row = as_json(path or user or group or owner_name(status.account), status, time.time_ns())
    if output is Format.JSON:
        print_json(row)
    else:
        print_rows(output, [row], TITLES)


@app.command("list")
def list_(
    cluster: ClusterOptions,
    users: Annotated[bool, typer.Option("--users", help="List all users with files, also without a quota.")] = False,
    groups: Annotated[bool, typer.Option("--groups", help="The same for groups.")] = False,
    order: Annotated[
        Order | None, typer.Option("--sort", help="The order of users or groups. Default: the largest size first.")
    ] = None,
    top: Annotated[
        int | None, typer.Option(min=1, help=f"Only the first N of them. Default: {SHOWN_MAX}; with JSON all.")
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List all quotas with their usage, or show who has the space. Sizes are without copies. Paths are from the root of
    the filesystem."""
    kinds = [AccountKind.USER] * users + [AccountKind.GROUP] * groups
    if not kinds and (order or top):
        raise UserError("quota list: --sort and --top are for users or groups: add --users or --groups")
    if not kinds:
        print_rows(output, rows := call(cluster.locate(), fetch), TITLES)
        if not rows and output is Format.TABLE:
            say("no quota is set; `shoal quota list --users` shows who has the space")
        return
    most = top or (None if output is Format.JSON else SHOWN_MAX)
    rankings = {kind: Ranking(order or Order.SIZE, most) for kind in kinds}
    call(cluster.locate(), partial(_rank, rankings))
    rows = [row for ranking in rankings.values() for row in owner_rows(ranking)]
    print_rows(output, rows, TITLES)
    if top is None and (left_out := sum(ranking.count for ranking in rankings.values()) - len(rows)):
        say(f"{left_out} more are not shown: see --top and --json")


async def _rank(rankings: Mapping[AccountKind, Ranking], operator: Operator) -> None:
    for kind, ranking in rankings.items():
        async for status in QuotaClient(operator.leader).owners(kind):
            ranking.add(status)


def owner_rows(ranking: Ranking) -> list[dict[str, Any]]:
    return [as_json(owner_name(status.account), status, time.time_ns()) for status in ranking.first()]


@app.command()
def remove(
    cluster: ClusterOptions,
    path: PathArgument = None,
    user: UserOption = None,
    group: GroupOption = None,
    default_user: DefaultUserOption = False,
    default_group: DefaultGroupOption = False,
) -> None:
    """Remove the quota of a directory, user or group, or a default. The quotas of parent directories still apply, and a
    user or group gets the default."""
    subject = choose(path, user, group, default_user=default_user, default_group=default_group)

    async def change(quotas: QuotaClient) -> AccountStatus:
        await quotas.remove(account := await quotas.account(subject.which))
        return await quotas.get(account)

    status = _ask("remove", cluster.locate(subject.path), subject, change)
    if status.quota is not None:
        say(f"{subject.name} has the default quota: {typed_limits.as_text(status.quota.limits)}")
    else:
        say(f"{subject.name} {'is removed' if status.account.is_default else 'has no quota'}")


def _ask[T](command: str, reach: Reach, subject: Subject, work: Callable[[QuotaClient], Awaitable[T]]) -> T:
    """Run ``work`` with the leader. Raises UserError if the metadata service refuses it, and transport errors."""

    async def asked(operator: Operator) -> T:
        try:
            return await work(QuotaClient(operator.leader))
        except PosixError as error:
            remedy = "see `shoal quota --help`" if error.errno == errno.EINVAL else "name a directory in shoalfs"
            raise UserError(f"quota {command}: {subject.name}: {error}: {remedy}") from error

    return call(reach, asked)


def _ask_mount(cluster: ClusterOptions, subject: Subject, refusal: Exception) -> AccountStatus:
    """Ask a mount for an account's usage and quota. Raises UserError, and ``refusal`` if there is no mount to ask."""
    if subject.mount is not None:
        path, name = subject.name, mount_attributes.QUOTA
    elif not (mounts := cluster.mounts()):
        raise refusal
    elif isinstance(subject.which, bytes):
        raise UserError(f"quota get: {subject.name}: name the directory below a mount, such as {mounts[0].point}")
    else:
        path, name = mounts[0].point, mount_attributes.quota_of(subject.which)
    try:
        return mount_attributes.read(path, name, AccountStatus)
    except OSError as error:
        remedy = "name a directory that you may read" if subject.mount is not None else "ask an operator"
        raise UserError(f"quota get: {subject.name}: {error.strerror}: {remedy}") from error


async def fetch(operator: Operator) -> list[dict[str, Any]]:
    """All quotas, by kind and name."""
    quotas = {status.account: status async for status in QuotaClient(operator.leader).all()}
    names = await names_of(operator, [*quotas])
    return [
        as_json(names[one], quotas[one], time.time_ns())
        for one in sorted(names, key=lambda one: (one.kind, names[one]))
    ]


def as_json(name: str, status: AccountStatus, now_ns: int) -> dict[str, Any]:
    """An account's usage and limits, as JSON.

    ``used_files`` includes directories, as the limits do. ``is_default``: the limits are those of the default quota.
    Keys are only ever added.
    """
    quota, usage = status.quota, status.usage
    limits = _limits_of(status)
    overs = [] if quota is None else [ns for ns in (quota.size_over_ns, quota.files_over_ns) if ns is not None]
    ends_ns = min(overs) + limits.grace_ms * 1_000_000 if overs else None
    pairs = ((usage.size_bytes, limits.size_bytes), (usage.inodes, limits.files))
    if any(limit is not None and used >= limit for used, limit in pairs):
        state = "full"
    elif ends_ns is not None:
        state = "grace" if now_ns < ends_ns else "expired"
    else:
        state = "unlimited" if limits.is_unlimited else "ok"
    return {
        "kind": status.account.kind.name.lower(),
        "name": name,
        "id": status.account.id,
        "used_bytes": usage.size_bytes,
        "used_files": usage.inodes,
        "limit_bytes": limits.size_bytes,
        "limit_files": limits.files,
        "soft_limit_bytes": limits.soft_size_bytes,
        "soft_limit_files": limits.soft_files,
        "grace_ms": None if quota is None else limits.grace_ms,
        "grace_ends_ns": ends_ns,
        "state": state,
        "evict_above_bytes": (quota.evict_above_bytes or None) if quota else None,
        "is_default": bool(quota and quota.default_ns),
    }
