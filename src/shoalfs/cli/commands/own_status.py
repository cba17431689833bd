"""`shoal status` for a user without an operator's rights: what concerns them on the mounts of this machine."""

import os
import shlex
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import typer

from shoalfs.cli import readable
from shoalfs.cli.commands import limit
from shoalfs.cli.commands.quotas import quota
from shoalfs.cli.commands.quotas.accounts import owner_name
from shoalfs.cli.output import Format, print_json, print_line, print_rows
from shoalfs.cli.reports import own_mounts, protection
from shoalfs.cli.reports.own_mounts import OwnMount
from shoalfs.host import mountinfo
from shoalfs.mds.messages import AccountKind, AccountStatus

_OVER: Final = {
    "full": "is full, so writes get EDQUOT",
    "expired": "has been over its soft limit for too long, so writes get EDQUOT",
    "grace": "is over its soft limit, and writes will get EDQUOT",
}


def show(mounts: Sequence[mountinfo.Mount], path: str | None, output: Format) -> None:
    """Show the user's mounts, with the quotas and protection of ``path``, or else of the working and home directory.

    Exits with 1 if a mount has a problem.
    """
    directories = [path or os.path.expanduser("~")]
    with suppress(FileNotFoundError):  # the working directory was removed
        directories += [] if path else [os.getcwd()]
    found = own_mounts.ask(mounts, directories)
    rows = [as_json(one) for one in found]
    if output is Format.JSON:
        print_json({"mounts": rows})
    else:
        for number, row in enumerate(rows):
            if number:
                print_line()
            _print(row)
    if any(row["problems"] for row in rows):
        raise typer.Exit(1)


def as_json(one: OwnMount) -> dict[str, Any]:
    """The state of one mount, as JSON. Keys are only ever added."""
    return {
        "mount": one.point,
        "state": one.state,
        "problems": [f"{what}: {remedy}" for what, remedy in one.problems()],
        "waits_for": list(one.held.waits),
        "lost_changes": one.lost,
        "fenced": list(one.fenced),
        "free_bytes": one.free_bytes,
        "protection": [protection.as_json(path, found) for path, found in one.protection.items()],
        "quotas": [_quota(path, status) for path, status in one.quotas],
        "limits": [
            limit.as_row(own.name, own.bytes_per_s, own.changes_per_s, is_held_back=own.is_held_back)
            for own in one.limits
        ],
    }


def _quota(path: str, status: AccountStatus) -> dict[str, Any]:
    name = path if status.account.kind is AccountKind.DIRECTORY else owner_name(status.account)
    return quota.as_json(name, status, time.time_ns())


def _du(account: dict[str, Any], point: str) -> str:
    """The command that shows where the files are that count for a quota."""
    name = account["name"]
    options = {"user": ("--mine", point), "group": ("--group", name, point)}
    return shlex.join(("shoal", "du", *options.get(account["kind"], ("--depth", "1", "--sort", "size", name))))


def _print(row: dict[str, Any]) -> None:
    has_lost = row["lost_changes"] or row["fenced"]
    free = "" if row["free_bytes"] is None else f"  {readable.size(row['free_bytes'])} free"
    print_line(f"{'loss' if has_lost and row['state'] == 'well' else row['state']}  {row['mount']}{free}")
    for line in row["problems"]:
        print_line(f"  {line}")
    for one in row["quotas"]:
        if over := _OVER.get(one["state"]):
            when = f" from {readable.date(one['grace_ends_ns'])} on" if one["state"] == "grace" else ""
            remedy = f"remove files (`{_du(one, row['mount'])}` finds them), or ask an operator for more"
            print_line(f"  the quota of {one['kind']} {one['name']} {over}{when}: {remedy}")
    for one in row["protection"]:
        for line in protection.lines(one):
            print_line(f"  {line}")
    if row["quotas"]:
        print_line()
        print_rows(Format.TABLE, row["quotas"], quota.TITLES)
    if row["limits"]:
        print_line()
        print_rows(Format.TABLE, row["limits"], limit.TITLES | {"shown_name": "rate limit"})
