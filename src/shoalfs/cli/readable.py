"""Formats numbers, sizes, times and users for tables and sentences. JSON has the exact values.

Keys end with their unit, so a table needs only the key to format a value: see :func:`cell`.
"""

import pwd
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

from shoalfs.base.units import duration, period, size

__all__ = ["ago", "cell", "date", "duration", "exact_date", "limit_name", "period", "size", "user"]


def ago(ms: int) -> str:
    """ "0.6 s ago", "3 h ago"."""
    return f"{ms / 1000:.1f} s ago" if ms < 10_000 else f"{duration(ms)} ago"


def date(at_ns: int) -> str:
    """ "2026-12-19 00:02:30", in the time of this machine."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ns / 1e9)) if at_ns else "never"


def exact_date(at_ns: int, separator: str = " ") -> str:
    """ "2026-12-19 00:02:30.123456". A time of day that comes twice, at the end of summer time, gets its zone."""
    local = datetime.fromtimestamp(at_ns // 10**9).replace(microsecond=at_ns // 1_000 % 10**6)
    return (local.astimezone() if local.fold else local).isoformat(separator, "microseconds")


@lru_cache(maxsize=4_096)
def user(uid: int) -> str:
    """The name on this machine, or else the number."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def limit_name(name: str) -> str:
    """Return a limit's name with the name of its user, as it may be typed: all:alice for all:1000."""
    kind, _, number = name.partition(":")
    is_of_user = kind in ("user", "all") and number.isdecimal() and len(number) <= 10 and int(number) < 1 << 32
    return f"{kind}:{user(int(number))}" if is_of_user else name


_BY_UNIT: Final[Mapping[str, Callable[[Any], str]]] = {
    "_bytes": size,
    "_bytes_per_s": lambda rate: f"{size(rate)}/s",
    "_eta_s": lambda seconds: duration(1000 * seconds),
    "_ms_ago": ago,
    "_ms": lambda ms: f"{ms} ms",
    "_ns": date,
    "_percent": lambda percent: f"{percent} %",
}


def cell(key: str, value: object) -> str:
    """Format a value for a table, by the unit at the end of its ``key``. Unknown and empty values become "-"."""
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, Mapping):
        return ", ".join(f"{count} {word}" for word, count in value.items())
    for unit, shown in _BY_UNIT.items():
        if f"_{key}".endswith(unit):
            return shown(value)
    return str(value)
