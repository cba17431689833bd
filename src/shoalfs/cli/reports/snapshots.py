"""Describes snapshots, their schedules and off-site backups for operators. Pure, except for the time zone."""

import os
from typing import Any

from shoalfs.cli.readable import date, duration
from shoalfs.mds.messages import SnapshotStatus


def problems(found: SnapshotStatus) -> list[str]:
    lines = [
        f"schedule {one.schedule.name} has missed its snapshot of {date(one.due_ns)}: "
        f"{one.failure or 'the leader is still trying'}: see `shoal snapshot schedule list`"
        for one in found.missed
    ]
    if found.missed_count > len(found.missed):
        lines.append(f"{found.missed_count - len(found.missed)} more schedules have missed their snapshots")
    return lines + [
        f"the last off-site backup of {os.fsdecode(one.path)} is from {date(one.snapshot_ns)}: see "
        "`journalctl -u shoal-backup` on the machine that runs it"
        for one in found.backups
        if one.path in found.overdue
    ]


def as_json(found: SnapshotStatus) -> dict[str, Any]:
    """The state of snapshots and off-site backups, as JSON. Keys are only ever added."""
    counts = ("count", "held_bytes", "newest_ns", "removing", "schedules")
    return {
        "snapshots": {key: getattr(found, key) for key in counts} | {"missed_schedules": found.missed_count},
        "off_site_backups": [
            {"directory": os.fsdecode(one.path), "snapshot_ns": one.snapshot_ns, "overdue": one.path in found.overdue}
            for one in found.backups
        ],
    }


def summary(found: SnapshotStatus, held: str) -> str:
    """Describe all snapshots in one line. ``held`` says how much space they take."""
    parts = [f"{found.count}; {held}" if found.count or found.held_bytes else "none"]
    if found.count:
        parts.append(f"the newest is from {date(found.newest_ns)}")
    if found.removing:
        parts.append(f"{found.removing} are being removed")
    return "; ".join([*parts, f"{found.schedules or 'no'} schedules"])


def backups(found: SnapshotStatus, now_ns: int) -> str:
    ages = (
        f"{os.fsdecode(one.path)} as of {duration(max(0, now_ns - one.snapshot_ns) // 10**6)} ago"
        for one in found.backups
    )
    return ", ".join(ages) or "no backup is recorded"
