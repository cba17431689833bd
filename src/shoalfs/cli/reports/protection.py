"""Formats, for `shoal status`, the snapshots, trash, backup and mirrors from which a directory can be restored."""

from typing import Any

from shoalfs.cli.readable import duration, period
from shoalfs.cli.reports.mirrors import lag
from shoalfs.mds.messages import MirrorStatus
from shoalfs.mds.messages.protection import Protection

type _Means = tuple[str, bool, str]
"""A kind of protection, whether it has the directory and is not late, and its description."""


def as_json(directory: str, found: Protection | str) -> dict[str, Any]:
    """``found`` may say why it is not known. ``by``: the kinds that have the directory and are not late; ``details``
    also describes the others. Keys are only ever added."""
    if isinstance(found, str):
        return {"directory": directory, "by": None, "details": [found]}
    means = [*_snapshots(found), *_trash(found), *_backup(found), *(_mirror(found, one) for one in found.mirrors)]
    details = [text for _, _, text in means]
    if found.is_cache:
        details.append("this is a cache: its files may be evicted, and no snapshot, backup or mirror has them")
    elif found.is_scratch:
        details.append("this is scratch space: removed files skip the trash, and new snapshots and backups omit it")
    elif found.snapshots.may_take and not found.snapshots.count:
        details.append("no snapshot has it: its owner can take one with `shoal snapshot create`")
    by = list(dict.fromkeys(kind for kind, counts, _ in means if counts))
    return {"directory": directory, "by": by, "details": details}


def lines(row: dict[str, Any]) -> list[str]:
    """The text for what :func:`as_json` returns."""
    if row["by"] is None:
        return [f"what protects {row['directory']} is not known: {row['details'][0]}"]
    words = {"trash": "the trash", "backup": "a backup", "mirror": "a second site"}
    by = ", ".join(words.get(kind, kind) for kind in row["by"]) or "nothing"
    return [f"{row['directory']} is protected by {by}", *(f"  {text}" for text in row["details"])]


def _age(found: Protection, moment_ns: int) -> str:
    return f"{duration(max(0, found.now_ns - moment_ns) // 10**6)} old"


def _snapshots(found: Protection) -> list[_Means]:
    own = found.snapshots
    parts = [f"{own.count}, the newest {_age(found, own.newest_ns)}" if own.count else "none yet"]
    if own.period_s:
        parts.append(f"one is due every {period(1000 * own.period_s)}, and {own.keep} are kept")
    is_late = bool(own.count) and 0 < 2 * own.period_s * 10**9 < found.now_ns - own.newest_ns
    text = f"snapshots: {'late: ' if is_late else ''}{'; '.join(parts)}"
    return [("snapshots", bool(own.count) and not is_late and not found.is_scratch, text)] * bool(
        own.count or own.period_s
    )


def _trash(found: Protection) -> list[_Means]:
    short = ", but has lately purged some early" if found.is_trash_cut_short else ""
    return [("trash", True, f"trash: keeps removed files for {period(found.trash_ms)}{short}")] * bool(found.trash_ms)


def _backup(found: Protection) -> list[_Means]:
    has_it = found.backup_ns >= found.created_ns
    text = f"backup: {'overdue, ' if found.is_backup_overdue else ''}{_age(found, found.backup_ns)}{_lacks(has_it)}"
    return [("backup", has_it and not found.is_backup_overdue, text)] * bool(found.backup_ns)


def _mirror(found: Protection, one: MirrorStatus) -> _Means:
    state = f"{'late, ' if one.is_late else ''}{lag(one)}"
    scope = ", for the mirrored versions" if one.is_dataset else ""
    if one.role == "copy":
        return "mirror", bool(one.moment_ns) and not one.is_late, f"second site: copied from {one.peer}, {state}{scope}"
    has_it = one.moment_ns >= found.created_ns and bool(one.moment_ns)
    text = f"second site: copied to {one.peer}, {state}{scope}{_lacks(has_it or not one.moment_ns)}"
    return "mirror", has_it and not one.is_late, text


def _lacks(has_it: bool) -> str:
    return "" if has_it else "; this directory is newer"
