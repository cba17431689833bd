"""Describes for operators how current the mirrors of a cluster are."""

import os
from collections.abc import Sequence
from typing import Any

from shoalfs.cli.readable import duration
from shoalfs.mds.messages import MirrorStatus


def problems(found: Sequence[MirrorStatus]) -> list[str]:
    return [_problem(one) for one in found if one.is_late]


def without_problems(reasons: Sequence[str], found: Sequence[MirrorStatus]) -> list[str]:
    """What `shoal status --wait` waits for: the maintenance of one site does not depend on the other."""
    late = problems(found)
    return [one for one in reasons if one not in late]


def _problem(one: MirrorStatus) -> str:
    if one.role == "taking_over":
        return f"the takeover of {os.fsdecode(one.path)} is unfinished: if it was interrupted, run it again"
    copier = "`shoal dataset mirror`" if one.is_dataset else "`shoal sync --every`"
    remedy = f"check that {copier} runs, and reaches both sites; `shoal mirror forget` ends a mirror"
    return ": ".join(filter(None, (f"the mirror of {_subject(one)} is late, {lag(one)}", one.failure, remedy)))


def _subject(one: MirrorStatus) -> str:
    way = "to" if one.role == "source" else "from"
    return f"{os.fsdecode(one.path)} {way} {one.peer}:{os.fsdecode(one.peer_path)}"


def lag(one: MirrorStatus) -> str:
    age = duration(1000 * one.lag_s)
    return f"{age} behind" if one.moment_ns else f"without a whole copy after {age}"


def line(one: MirrorStatus) -> str:
    if one.role in ("taking_over", "taken_over"):
        return f"{_subject(one)}: {one.role.replace('_', ' ')}"
    parts = [f"{'late, ' if one.is_late else ''}{lag(one)}"]
    if one.left_out_count:
        more = f" and {count} more" if (count := one.left_out_count - len(one.left_out)) else ""
        parts.append(f"without the caches {', '.join(map(os.fsdecode, one.left_out))}{more}")
    if one.failure:
        parts.append(f"the last pass failed: {one.failure}")
    return f"{_subject(one)}: {'; '.join(parts)}"


def as_json(one: MirrorStatus) -> dict[str, Any]:
    """Keys are only ever added."""
    return {
        "id": one.id,
        "role": one.role,
        "dataset": one.is_dataset,
        "directory": os.fsdecode(one.path),
        "peer": one.peer,
        "peer_directory": os.fsdecode(one.peer_path),
        "moment_ns": one.moment_ns,
        "lag_s": None if one.role == "taken_over" else one.lag_s,
        "late": one.is_late,
        "left_out": list(map(os.fsdecode, one.left_out)),
        "left_out_count": one.left_out_count,
        "failure": one.failure,
    }
