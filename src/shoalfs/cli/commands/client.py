"""The commands of `shoal client`: what the machines that mount may do."""

import enum
import errno
import os
import re
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Annotated, Any, Final

import typer

from shoalfs.base.errors import PeerUnreachable, PosixError, UserError
from shoalfs.cli.filesystems.disks import naming
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_json, print_table
from shoalfs.host.connection import Operator, Reach, call, further_of
from shoalfs.host.typed_paths import SCHEME
from shoalfs.mds.client import grants
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages.grants import (
    ID_MAX,
    ID_RANGES_MAX,
    LIST_GRANTS,
    Grant,
    GrantListing,
    GrantsChanged,
    IdRange,
    ListGrants,
    Urgency,
)
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

_RANGE: Final = re.compile(r"([0-9]{1,10})(?:-([0-9]{1,10}))?(?::([0-9]{1,10}))?")
_NAME_CHARS_MAX: Final = 64
_REPORT_EVERY_S: Final = 5.0
_TIMEOUT_MS: Final = 60_000  # the walk may have to wait until the session of a silent client has expired


class Squash(enum.StrEnum):
    NONE = "none"
    ROOT = "root"


NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the machine, as in its certificate.")]
ForceOption = Annotated[
    bool, typer.Option("--force", help="Make the change even if programs lose file locks, removed files or writes.")
]


@app.command()
def allow(
    cluster: ClusterOptions,
    name: NameArgument,
    path: Annotated[
        str,
        typer.Option("--path", metavar="DIR", help="Directory to grant, as a path from the root of the filesystem."),
    ],
    read_only: Annotated[bool, typer.Option("--read-only", help="Allow reading only.")] = False,
    squash: Annotated[Squash, typer.Option(help="root: map the machine's root to user and group 65534.")] = Squash.NONE,
    uids: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FIRST-LAST:TO",
            help="Map the machine's user ids FIRST to LAST to ids starting at TO, and all others to 65534; may be "
            "repeated.",
        ),
    ] = None,
    gids: Annotated[
        list[str] | None,
        typer.Option(metavar="FIRST-LAST:TO", help="Map group ids in the same way; default: the same as --uids."),
    ] = None,
    force: ForceOption = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Grant a machine access to a directory, or change that grant. Once a machine has a grant, it can access only its
    granted directories. Mounts that a change affects first commit their writes, while their programs wait."""
    users = _ranges("--uids", uids or [])
    groups = _ranges("--gids", gids) if gids else users

    async def give(operator: Operator) -> GrantsChanged:
        return await grants.allow(
            operator.leader,
            name,
            _from_root(path),
            read_only=read_only,
            squashes_root=squash is Squash.ROOT,
            uids=users,
            gids=groups,
            progress=_progress(path),
            urgency=Urgency.SOON if force else Urgency.HARMLESS,
        )

    with _restricting(reach := cluster.locate(), name, Urgency.SOON if force else Urgency.HARMLESS):
        _change(reach, name, f"--path {path}", give, output)


@app.command()
def revoke(
    cluster: ClusterOptions,
    name: NameArgument,
    path: Annotated[
        str | None,
        typer.Option(
            "--path",
            metavar="DIR",
            help="Revoke only the grant for this path, as `shoal client list` shows it; default: all grants.",
        ),
    ] = None,
    forget: Annotated[
        bool,
        typer.Option(
            "--forget", help="Also remove the machine's record, so that it is treated as if it had never had a grant."
        ),
    ] = False,
    now: Annotated[
        bool, typer.Option("--now", help="Do not let the mounts commit: their last writes are lost.")
    ] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Revoke grants, also for mounts that are using them; these first get a few seconds to commit their writes. A
    machine whose last grant is revoked can access nothing."""
    if forget and path is not None:
        raise UserError("--forget applies to all grants of a machine: leave out --path")

    urgency = Urgency.NOW if now else Urgency.SOON

    async def withdraw(operator: Operator) -> GrantsChanged:
        if path is None:
            return await grants.revoke(operator.leader, name, forgets=forget, urgency=urgency)
        held = await grants.grants_of(operator.leader, name)
        if held is None or grants.normal(_from_root(path)) not in {grant.path for grant in held.grants}:
            raise UserError(f"{name} has no grant for {path}: see `shoal client list`")
        return await grants.revoke(operator.leader, name, _from_root(path), urgency=urgency)

    with _restricting(reach := cluster.locate(), None if forget or path else name, urgency):
        _change(reach, name, "revoke", withdraw, output)
    if forget and cluster.further(reach):
        say(f"the other filesystems keep their records of {name}: repeat the command with each --filesystem")


@app.command()
def enforce(
    cluster: ClusterOptions,
    off: Annotated[
        bool, typer.Option("--off", help="Stop enforcing: clients without a grant can access everything again.")
    ] = False,
    force: ForceOption = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Enforce grants: clients without a grant can access nothing, and certificates without a role are refused."""

    async def switch(operator: Operator) -> GrantsChanged:
        return await grants.enforce(operator.leader, not off, Urgency.SOON if force else Urgency.HARMLESS)

    for other in cluster.further(reach := cluster.first()):  # first, so that their mounts can still commit
        with naming(other.filesystem):
            call(other, switch)
    _change(reach, None, "enforce", switch, output)


@app.command("list")
def list_grants(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the grants of all machines."""
    listing = call(cluster.locate(), lambda operator: grants.list_all(operator.leader))
    if output is Format.JSON:
        print_json(as_json(listing))
    else:
        _print(listing)
        say(_others(listing))


@contextmanager
def _restricting(first: Reach, name: str | None, urgency: Urgency) -> Iterator[None]:
    """Before the block first restricts a machine in the first filesystem, restrict it in the further ones.

    They would refuse it within seconds anyway, and so does one that is away now. But here its mounts commit first.
    """
    further = further_of(first) if name else []
    if not name or not further or call(first, lambda operator: grants.grants_of(operator.leader, name)) is not None:
        yield
        if further:
            say(f"the other filesystems keep the grants of {name}: change those with --filesystem")
        return

    async def restrict(reach: Reach, operator: Operator) -> bool:
        if await grants.grants_of(operator.leader, name) is not None:
            return False
        await grants.revoke(LeaderFinder(operator.network, reach.mds, _TIMEOUT_MS), name, urgency=urgency)
        return True

    with ExitStack() as undo:
        for reach in further:
            with naming(reach.filesystem), suppress(PeerUnreachable), single_error():
                if call(reach, partial(restrict, reach)):
                    undo.callback(call, reach, lambda operator: grants.revoke(operator.leader, name, forgets=True))
        yield
        undo.pop_all()
    say(f"in the other filesystems, {name} has only the grants that it gets with --filesystem")


def _change(
    reach: Reach, name: str | None, what: str, work: Callable[[Operator], Awaitable[GrantsChanged]], output: Format
) -> None:
    """Apply a change, and print the resulting grants: those of ``name``, or all if that is None."""
    if name is not None and not (0 < len(name) <= _NAME_CHARS_MAX and name.isprintable()):
        raise UserError(f"name {name[:70]!r}: expected 1 to {_NAME_CHARS_MAX} printable characters")

    async def change(operator: Operator) -> tuple[GrantsChanged, GrantListing]:
        await operator.leader.call(LIST_GRANTS, ListGrants(count=1))  # fails fast if there is no leader
        try:
            changed = await work(Operator(operator.network, LeaderFinder(operator.network, reach.mds, _TIMEOUT_MS)))
        except PosixError as error:
            is_harmful = error.errno == errno.EBUSY  # the change would lose uncommitted data
            raise UserError(f"{what}: {error}{': try again later, or add --force' * is_harmful}") from error
        if name is None:
            return changed, await grants.list_all(operator.leader)
        page = (await operator.leader.call(LIST_GRANTS, ListGrants(name, 1))).body
        return changed, GrantListing(
            {one: held for one, held in page.names.items() if one == name}, True, page.is_enforced
        )

    changed, listing = call(reach, change)
    for loss in changed.losses:
        say(f"programs may get errors: {loss}")
    if changed.chunkservers_behind:
        say(f"{changed.chunkservers_behind} chunkservers have not confirmed the change yet")
    if output is Format.JSON:
        print_json(change_as_json(listing, changed))
        return
    if listing.names:
        _print(listing)
    if name not in listing.names:
        say(_others(listing))
    if changed.sessions_ended:
        say(f"sessions ended: {changed.sessions_ended}")


def _from_root(path: str) -> bytes:
    """Read a path as one from the cluster's root.

    Never by this machine's mounts: with the cluster mounted at /data, a grant of /data would be one of all files.
    """
    return os.fsencode(path.removeprefix(SCHEME) or "/" * bool(path))


def _progress(path: str) -> Callable[[int], None]:
    report_at = time.monotonic() + _REPORT_EVERY_S

    def report(names: int) -> None:
        nonlocal report_at
        if time.monotonic() >= report_at:
            say(f"the first grant of {path} scans it three times: {names} entries so far")
            report_at = time.monotonic() + _REPORT_EVERY_S

    return report


def _ranges(option: str, texts: list[str]) -> tuple[IdRange, ...]:
    if len(texts) > ID_RANGES_MAX:
        raise UserError(f"{option}: a grant has at most {ID_RANGES_MAX} ranges")
    ranges = []
    for text in texts:
        found = _RANGE.fullmatch(text)
        numbers = [int(number or found[1]) for number in found.groups()] if found else []
        if not numbers or max(numbers) > ID_MAX or numbers[0] > numbers[1]:
            raise UserError(f"{option} {text[:70]}: expected ids up to {ID_MAX}, such as 1000-1999:501000 or 1000-1999")
        ranges.append(IdRange(*numbers))
    return tuple(ranges)


def _grant_as_json(grant: Grant) -> dict[str, Any]:
    def ranges(each: tuple[IdRange, ...]) -> list[dict[str, int]]:
        return [{"first": one.first, "last": one.last, "to": one.stored} for one in each]

    return {
        "path": os.fsdecode(grant.path),
        "inode": grant.root,
        "read_only": grant.read_only,
        "squash": _squash(grant),
        "uids": ranges(grant.uids),
        "gids": ranges(grant.gids),
    }


def change_as_json(listing: GrantListing, changed: GrantsChanged) -> dict[str, Any]:
    counts = {"sessions_ended": changed.sessions_ended, "chunkservers_behind": changed.chunkservers_behind}
    return as_json(listing) | counts


def as_json(listing: GrantListing) -> dict[str, Any]:
    """All grants, as JSON. Keys are only ever added."""
    clients = [
        {"name": name, "grants": [_grant_as_json(grant) for grant in held.grants]}
        for name, held in listing.names.items()
    ]
    return {"enforced": listing.is_enforced, "clients": clients}


def _squash(grant: Grant) -> str:
    return (Squash.ROOT if grant.squashes_root else Squash.NONE).value


def _print(listing: GrantListing) -> None:
    rows = []
    for name, held in listing.names.items():
        for grant in held.grants:
            ranges = (",".join(map(str, each)) or "-" for each in (grant.uids, grant.gids))
            access = "read" if grant.read_only else "write"
            rows.append((name, os.fsdecode(grant.path), access, _squash(grant), *ranges))
        if not held.grants:
            rows.append((name, "-", "none", "-", "-", "-"))
    print_table(("machine", "path", "access", "squash", "uids", "gids"), rows)


def _others(listing: GrantListing) -> str:
    if listing.is_enforced:
        return "clients that are not listed can access nothing"
    return "clients that are not listed can access all files, until you run `shoal client enforce`"
