"""How people type sizes, rates, counts, durations and times: in flags, mount options and the configuration. Pure.

Each function raises ValueError, which says what it expects.
"""

import re
from collections.abc import Mapping
from datetime import datetime, time, timedelta
from fractions import Fraction
from typing import Final

NONE: Final = "none"  # in place of a limit

_AMOUNT: Final = re.compile(r"(\d{1,40}(?:\.\d{1,20})?)\s*([A-Za-z]*)")
_BITS: Final = re.compile(r"[KMGTP]b")  # as links are rated
_CLOCK: Final = re.compile(r"(today|yesterday)?\s*(?:(\d{1,2}):(\d\d)(?::(\d\d))?)?")

_BYTES: Final = {"": 1, "b": 1} | {
    prefix + ending: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for ending, base in (("", 1024), ("i", 1024), ("ib", 1024), ("b", 1000))  # as in dd(1)
}
_COUNTS: Final = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9}
_MILLISECONDS: Final = {
    name: ms
    for names, ms in (
        ("ms", 1),
        ("s sec second seconds", 1_000),
        ("m min minute minutes", 60_000),
        ("h hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 604_800_000),
    )
    for name in names.split()
}


def _amount(text: str, units: Mapping[str, int]) -> Fraction | None:
    found = _AMOUNT.fullmatch(text.strip())
    return Fraction(found[1]) * units[found[2]] if found and found[2] in units else None


def _refused(text: str, expected: str) -> ValueError:
    return ValueError(f"expected {expected}, got {text!r:.80}")


def size_bytes(text: str) -> int:
    """With a unit it is rounded to whole bytes, but never to 0, which often means no limit."""
    found = None if _BITS.search(text) else _amount(text.lower(), _BYTES)
    if found is None or (found.denominator != 1 and found < 100):
        raise _refused(text, "a size like 64KiB, 1.5G, 100MB or a number of bytes")
    return round(found)


def count(text: str) -> int:
    found = _amount(text.lower(), _COUNTS)
    if found is None or found.denominator != 1:
        raise _refused(text, "a number like 5000, 200k, 1.5M or 1G")
    return int(found)


def is_none(text: str) -> bool:
    return text.strip().lower() == NONE


def bytes_per_s(text: str) -> int:
    """0: no limit."""
    return 0 if is_none(text) else size_bytes(text.strip().removesuffix("/s"))


def count_per_s(text: str) -> int:
    """0: no limit."""
    return 0 if is_none(text) else count(text.strip().removesuffix("/s"))


def duration_ms(text: str) -> int:
    """Only 0 needs no unit. Units are in lower case, because 1M could be a month."""
    found = Fraction() if text.strip() == "0" else _amount(text, _MILLISECONDS)
    if found is None or found.denominator != 1 or found >= 1 << 62:
        raise _refused(text, "a duration like 90s, 30min, 1.5h, 7d or 1w")
    return int(found)


def duration_s(text: str) -> int:
    seconds, rest_ms = divmod(duration_ms(text), 1_000)
    if rest_ms:
        raise _refused(text, "whole seconds")
    return seconds


def past_time(text: str, now: datetime) -> datetime:
    """``now`` and the result have a time zone; a text without one is in local time. A time of day is the last such."""
    try:
        found = _time(text.strip(), now)
    except (ValueError, OverflowError):
        raise _refused(text, "a time like 15:00, today, yesterday 8:30, 2027-01-31T08:00, or an age like 2h") from None
    if found > now:
        raise _refused(text, "a time that is not in the future")
    return found


def _time(text: str, now: datetime) -> datetime:
    if text and (found := _CLOCK.fullmatch(text)):
        local, clock = now.astimezone(), time(int(found[2] or 0), int(found[3] or 0), int(found[4] or 0))
        is_yesterday = found[1] == "yesterday" if found[1] else clock > local.time()
        return datetime.combine(local.date() - timedelta(days=is_yesterday), clock).astimezone()
    if _amount(text, _MILLISECONDS) is not None:
        return now - timedelta(milliseconds=duration_ms(text))
    return datetime.fromisoformat(text).astimezone()
