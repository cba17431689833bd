"""The status of a cluster with several filesystems, from that of each."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from shoalfs.base.filesystems import FIRST, Filesystems, Stage
from shoalfs.cli.filesystems.disks import lacking
from shoalfs.cli.output import Format, print_line, print_rows
from shoalfs.cli.readable import size
from shoalfs.mds.messages import OBJECT_STORE, MdsStatus, TargetState
from shoalfs.process import advice

_WORDS: Final = ("healthy", "degraded", "broken")
_LINES: Final = ("reasons", "risks", "notes")
_COLUMNS: Final = {
    "name": "filesystem",
    "word": "health",
    "share_percent": "share",
    "share_used_bytes": "used",
    "share_bytes": "of",
    "inodes": "inodes",
    "clients": "clients",
    "nodes": "metadata nodes",
}


@dataclass(frozen=True, slots=True)
class Seen:
    """What one filesystem has answered. ``exact`` is its own report; without ``found`` it has only the health."""

    exact: Mapping[str, Any]
    found: MdsStatus | None = None

    @classmethod
    def failed(cls, error: object) -> Seen:
        return cls({"health": "broken", "reasons": [str(error)], "risks": [], "notes": []})


def word_of(exact: Mapping[str, Any]) -> str:
    return "at risk" if exact["health"] == "healthy" and exact["risks"] else str(exact["health"])


def with_option(exact: dict[str, Any], filesystem: str) -> dict[str, Any]:
    """Return a filesystem's report, with its name in the commands that it advises."""
    return exact | {key: [advice.qualified(line, filesystem) for line in exact[key]] for key in _LINES}


def with_share(found: MdsStatus, percent: int) -> MdsStatus:
    """Return the status with the filesystem's share as the capacity of each disk. The map has the whole."""
    reported = {usage.target: usage.capacity_bytes for usage in found.usage}
    targets = tuple(
        replace(one, capacity_bytes=reported.get(one.id, one.capacity_bytes * percent // 100))
        for one in found.map.targets
    )
    return replace(found, map=replace(found.map, targets=targets))


def as_json(table: Filesystems, seen: Mapping[str, Seen]) -> dict[str, Any]:
    """The first filesystem's report, with the health of all, and each one's report under ``filesystems``. Keys are only
    ever added."""
    rows = [
        {"name": name} | with_option(_row(table.percent_of(name), one, seen[FIRST]), name) for name, one in seen.items()
    ]
    whole = {**seen[FIRST].exact, **{key: _lines(rows, key) for key in _LINES}}
    whole["notes"] += [
        f"{name}: {one.machines[0]} has not founded it yet: run `shoal cluster start` there"
        for name, one in table.further.items()
        if one.stage is Stage.FOUNDING
    ]
    return whole | {"health": max((row["health"] for row in rows), key=_WORDS.index), "filesystems": rows}


def _row(percent: int, own: Seen, first: Seen) -> dict[str, Any]:
    row: dict[str, Any] = {**own.exact, "share_percent": percent, "share_used_bytes": None, "share_bytes": None}
    if own.found is None:
        return row
    disks = {one.id: one for one in own.found.map.targets if one.media != OBJECT_STORE and one.state != TargetState.OUT}
    row["share_used_bytes"] = sum(one.used_bytes for one in own.found.usage if one.target in disks)
    row["share_bytes"] = sum(one.capacity_bytes for one in disks.values())
    if unused := lacking(first.found.map.targets if first.found else (), own.found.map.targets):
        note = f"it does not use {len(unused)} disks, such as one of {unused[0].node}: run `shoal cluster start` there"
        row["notes"] = [*row["notes"], note]
    return row


def _lines(rows: Sequence[Mapping[str, Any]], key: str) -> list[str]:
    """Each line once, after the names of the filesystems that have it; those of the worst filesystem first."""
    names: dict[str, list[str]] = {}
    for row in sorted(rows, key=lambda row: -_WORDS.index(row["health"])):
        for line in row[key]:
            names.setdefault(line, []).append(row["name"])
    return [f"{', '.join(own)}: {line}" for line, own in names.items()]


def show(whole: Mapping[str, Any]) -> None:
    """Print what :func:`as_json` returns, below its health."""
    rows = whole["filesystems"]
    if all(row["share_bytes"] is not None for row in rows):
        used, capacity = (size(sum(row[key] for row in rows)) for key in ("share_used_bytes", "share_bytes"))
        print_line(f"storage    {used} of {capacity} used")
    print_line()
    print_rows(Format.TABLE, list(map(_shown, rows)), _COLUMNS)
    print_line()
    print_line("`shoal status --filesystem NAME` shows the pools, disks and clients of one")


def _shown(row: Mapping[str, Any]) -> dict[str, Any]:
    def node(member: Mapping[str, Any]) -> str:
        state = " (down)" if not member["up"] else " (leader)" if member["node"] == row["leader"] else ""
        return f"{member['machine'] or member['address']}{state}"

    clients = len(row["sessions"]) if "sessions" in row else None
    nodes = ", ".join(map(node, row.get("members", ())))
    return {"inodes": None, **row, "word": word_of(row), "clients": clients, "nodes": nodes}
