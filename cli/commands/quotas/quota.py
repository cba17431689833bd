"""`shoal quota`: sets, shows and removes the limits of directories, users and groups."""

import errno
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Final, TypeVar

import typer
from msgspec.structs import replace

from shoalfs.base import values
from shoalfs.base.errors import PosixError, UserError
from shoalfs.cli import readable
from shoalfs.cli.commands.quotas.accounts import Names, Subject, choose
from shoalfs.cli.options import ConfigOption, MdsOption, StateOption, parsed
from shoalfs.cli.output import Format, OutputOption, print_json, print_rows
from shoalfs.host import mount_attributes, usable_mounts
from shoalfs.host.connection import Operator, Reach, call, locate
from shoalfs.mds.client.quotas import QuotaClient
from shoalfs.mds.messages import LIMIT_MAX, AccountStatus, Limits
from shoalfs.process.progress import say

T = TypeVar("T")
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
_TITLES: Final = {
    "kind": "kind",
    "name": "name",
    "used_bytes": "used",
    "soft_limit_bytes": "soft",
    "limit_bytes": "limit",
    "used_files": "files",
    "soft_limit_files": "soft files",
    "limit_files": "file limit",
    "state": "state",
}


def _or_none(parse: Callable[[str], int]) -> Callable[[str], int | None]:
    return lambda text: None if values.is_none(text) else parse(text)


_OPTIONS: Final[Mapping[str, tuple[str, Callable[[str], int | None]]]] = {
    "--size": ("size_bytes", _or_none(values.size_bytes)),
    "--files": ("files", _or_none(values.count)),
    "--soft-size": ("soft_size_bytes", _or_none(values.size_bytes)),
    "--soft-files": ("soft_files", _or_none(values.count)),
    "--grace": ("grace_ms", values.duration_ms),
}


def _limits(options: Mapping[str, str | None]) -> dict[str, int | None]:
    """The fields of Limits that these options set; None in ``options``: it was not given. Raises UserError."""
    fields: dict[str, int | None] = {}
    for option, text in options.items():
        if text is None:
            continue
        field, parse = _OPTIONS[option]
        number = fields[field] = parsed(f"quota set: {option}", text, parse)
        if number is not None and number > LIMIT_MAX:
            raise UserError(f"quota set: {option}: {text} is too large: for no limit, use {values.NONE}")
    if not fields:
        raise UserError("quota set: no limit is given: add --size, --files, --soft-size or --soft-files")
    return fields


@app.command("set")
def set_(
    path: PathArgument = None,
    size: Annotated[
        str | None, typer.Option("--size", metavar="SIZE", help="Hard limit on bytes, such as 10TiB; none: no limit.")
    ] = None,
    files: Annotated[
        str | None,
        typer.Option(
            metavar="COUNT", help="Hard limit on the number of files and directories, such as 50M; none: no limit."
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
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Set the limits of a directory, user or group. Limits that are not given stay unchanged. Programs that exceed a
    limit get EDQUOT."""
    subject = choose(path, user, group)
    given = {"--size": size, "--files": files, "--soft-size": soft_size, "--soft-files": soft_files, "--grace": grace}
    fields = _limits(given)

    async def change(quotas: QuotaClient) -> AccountStatus:
        before = await quotas.get(subject.which)
        await quotas.set(before.account, replace(before.quota.limits if before.quota else Limits(), **fields))
        return await quotas.get(before.account)

    row = as_json(subject.name, _ask("set", locate(mds, config, state, subject.mount), subject, change), time.time_ns())
    say(f"{subject.name}: {readable.size(row['used_bytes'])} and {row['used_files']} files in use: {row['state']}")


@app.command()
def get(
    path: PathArgument = None,
    user: UserOption = None,
    group: GroupOption = None,
    output: OutputOption = Format.TABLE,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Show the usage of a directory, user or group, and its limits if it has any. Where the cluster is mounted, any
    user may ask about their own usage, their groups, and directories that they may read."""
    subject = choose(path, user, group)
    try:
        status = _ask(
            "get", locate(mds, config, state, subject.mount), subject, lambda quotas: quotas.get(subject.which)
        )
    except Exception as error:
        is_named = bool(mds or config or state)
        if is_named or not usable_mounts.may_answer(error, subject.mount):
            raise
        status = _ask_mount(subject, error)
    row = as_json(path or user or group or "", status, time.time_ns())
    if output is Format.JSON:
        print_json(row)
    else:
        print_rows(output, [row], _TITLES)


@app.command("list")
def list_(
    output: OutputOption = Format.TABLE, mds: MdsOption = None, config: ConfigOption = None, state: StateOption = None
) -> None:
    """List all quotas with their usage. Paths are from the root of the filesystem."""
    print_rows(output, call(locate(mds, config, state), fetch), _TITLES)


@app.command()
def remove(
    path: PathArgument = None,
    user: UserOption = None,
    group: GroupOption = None,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Remove all limits of a directory, user or group. The quotas of parent directories still apply."""
    subject = choose(path, user, group)
    _ask("remove", locate(mds, config, state, subject.mount), subject, lambda quotas: quotas.remove(subject.which))
    say(f"{subject.name} has no quota")


def _ask(command: str, reach: Reach, subject: Subject, work: Callable[[QuotaClient], Awaitable[T]]) -> T:
    """Raises UserError if the metadata service refuses it, and transport errors."""

    async def asked(operator: Operator) -> T:
        try:
            return await work(QuotaClient(operator.leader))
        except PosixError as error:
            remedy = "see `shoal quota --help`" if error.errno == errno.EINVAL else "name a directory in shoalfs"
            raise UserError(f"quota {command}: {subject.name}: {error}: {remedy}") from error

    return call(reach, asked)


def _ask_mount(subject: Subject, refusal: Exception) -> AccountStatus:
    """Raises UserError, and ``refusal`` if there is no mount to ask."""
    if subject.mount is not None:
        path, name = subject.name, mount_attributes.QUOTA
    elif not (mounts := usable_mounts.of_only_cluster()):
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
    names, rows = Names(operator), []
    async for status in QuotaClient(operator.leader).all():
        try:
            rows.append((status.account.kind, as_json(await names.of(status.account), status, time.time_ns())))
        except PosixError as error:
            if error.errno != errno.ESTALE:  # otherwise the directory was removed meanwhile, and its quota with it
                raise
    return [row for _, row in sorted(rows, key=lambda one: (one[0], one[1]["name"]))]


def as_json(name: str, status: AccountStatus, now_ns: int) -> dict[str, Any]:
    """``used_files`` includes directories, as the limits do. Keys are only ever added."""
    quota, usage = status.quota, status.usage
    limits = Limits() if quota is None else quota.limits
    overs = [] if quota is None else [ns for ns in (quota.size_over_ns, quota.files_over_ns) if ns is not None]
    ends_ns = min(overs) + limits.grace_ms * 1_000_000 if overs else None
    pairs = ((usage.size_bytes, limits.size_bytes), (usage.inodes, limits.files))
    if any(limit is not None and used >= limit for used, limit in pairs):
        state = "full"
    elif ends_ns is not None:
        state = "grace" if now_ns < ends_ns else "expired"
    else:
        state = "unlimited" if quota is None else "ok"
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
    }
