"""The state that the page shows, from the reports of `shoal status` and `shoal top`."""

import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from shoalfs.base.printable import printable
from shoalfs.cli.reports import mirrors
from shoalfs.cli.reports.diagnosis import losses, needs_start, open_losses, unreadable
from shoalfs.cli.reports.filesystems import word_of
from shoalfs.mds.messages import MdsStatus
from shoalfs.mds.messages.insight import Holdup

Row = dict[str, Any]

_OF_STATUS: Final = ("cluster_id", "leader", "members", "inodes", "trashed", "metadata", "tiers", "backups")
_OF_HISTORY: Final = ("snapshots", "off_site_backups")


def encode(value: object) -> bytes:
    """JSON in which all text is as a terminal would show it: without control characters and marks of direction."""
    return msgspec.json.encode(_printable(value))


def _printable(value: object) -> object:
    if isinstance(value, str):
        return printable(value)
    if isinstance(value, dict):
        return {key: _printable(inner) for key, inner in value.items()}
    return [_printable(inner) for inner in value] if isinstance(value, list | tuple) else value


def of_status(status: MdsStatus, exact: Mapping[str, Any], state: str | None) -> Row:
    """Return the page's part of the status. ``exact`` is what `shoal status --json` prints, ``state`` its --state."""
    shown = {key: exact[key] for key in (*_OF_STATUS, *_OF_HISTORY)}
    shown["mirrors"] = [{"line": mirrors.line(one), "is_late": one.is_late} for one in status.mirrors]
    return shown | {"health": _health(status, exact, state), "disks": _disks(status, exact)}


def _health(status: MdsStatus, exact: Mapping[str, Any], state: str | None) -> Row:
    """The worst lines come first. The page folds all away but the first ``unfolded``, and ``losses``."""
    lost = losses(status)
    word = word_of(exact)
    lines = [one for one in dict.fromkeys((*exact["reasons"], *exact["risks"], *exact["notes"])) if one not in lost]
    is_readable = word == "degraded" and not status.repair.lost_chunks
    shown: Row = {"word": word, "losses": lost, "meaning": "all files can still be read" if is_readable else ""}
    shown |= {"unfolded": max(1, len(unreadable(status)))}
    if word == "healthy":
        return shown | {"lines": ["all servers are up, and all copies are present", *lines], "command": ""}
    if not (unreadable(status) or needs_start(status)) and all(member["up"] for member in exact["members"]):
        return shown | {"lines": lines, "command": ""}  # each line has its own remedy
    option = f" --state {shlex.quote(state)}" if state else ""
    if all(member["address"].startswith("unix:") for member in exact["members"]):
        return shown | {"lines": lines, "command": f"shoal up --no-mount -d{option}"}
    return shown | {"lines": lines, "command": "shoal cluster start", "place": "on that machine"}


def _disks(status: MdsStatus, exact: Mapping[str, Any]) -> list[Row]:
    load = {usage.target: usage.reads_per_s + usage.writes_per_s for usage in status.usage}
    damaged = {scrub.target: scrub.report.damaged for scrub in status.scrubs}
    return [
        {key: row[key] for key in ("id", "node", "state", "used_bytes", "capacity_bytes", "chunks", "failed")}
        | {"rack": target.rack, "media": target.media}
        | {"requests_per_s": load.get(target.id, 0), "damaged": damaged.get(target.id, 0)}
        for target, row in zip(status.map.targets, exact["targets"], strict=True)
    ]


def clients(status: MdsStatus, mounts: Sequence[Row]) -> list[Row]:
    """The rows of `shoal top`, with reads from a client's own disks, which only it can report, and with its losses."""
    own = {session.session: session.read_bytes_per_s for session in status.sessions}
    lost = {one.session for one in status.sessions if open_losses(one) or one.last_locks_lost}
    fenced = {one.session for one in status.sessions if one.fenced}
    silent = {one.session for one in status.sessions if one.is_silent}
    return [
        row
        | {"is_silent": not silent.isdisjoint(row["sessions"])}
        | {"has_lost": not lost.isdisjoint(row["sessions"]), "is_fenced": not fenced.isdisjoint(row["sessions"])}
        | {"read_bytes_per_s": max(row["read_bytes_per_s"], sum(own[session] for session in row["sessions"]))}
        for row in mounts
    ]


def holdups(status: MdsStatus, found: Sequence[Holdup]) -> list[Row]:
    """Return the rows of who holds whom up: those in progress first, then the longest."""
    names = {0: "an operator"} | {int(session.session): session.client for session in status.sessions}

    def name(session: int) -> str:
        return names.get(session, f"session {session} (ended)")

    return [
        msgspec.structs.asdict(one) | {"waiter": name(one.waiter), "holder": name(one.holder)}
        for one in sorted(found, key=lambda one: (not one.is_waiting, -one.total_ms))
    ]
