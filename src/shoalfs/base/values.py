"""How people type sizes, rates, counts, durations and times: in flags, mount options and the configuration. Pure.

Each function raises ValueError, which says what it expects. Text with two likely meanings is refused, with the cause.
"""

import re
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from fractions import Fraction
from typing import Final

NONE: Final = "none"  # in place of a limit

_CHARS_MAX: Final = 100
_NUMBER: Final = r"\d{1,40}(?:\.\d{1,20})?"
_AMOUNT: Final = re.compile(rf"({_NUMBER})\s*([A-Za-z]*)")
_GROUPED: Final = re.compile(r"[1-9]\d{0,2}([,_])\d{3}(?:\1\d{3})*")
_POWER_OF_TEN: Final = re.compile(rf"{_NUMBER}e\+?\d{{1,2}}")
_POINTS: Final = re.compile(r"[1-9]\d*(?:\.\d{3})+")  # as between thousands
_ONE_POINT: Final = re.compile(r"[1-9]\d{0,2}\.\d{3}")  # 2.000 is two, or two thousand
_WITHOUT_UNIT: Final = re.compile(r"[1-9]\d{0,2}\.\d+")  # 1.5, and what TOML makes of 100.000
_TWO_MEANINGS: Final = "a point may separate thousands or decimals: leave it out, or add a unit"
_TWO_WITH_UNIT: Final = "a point may separate thousands or decimals: leave it out, or write at most two decimals"
_MONTHS: Final = "write min for minutes, and months as days"
_BITS: Final = re.compile(r"[KMGTP]b|(?i:[kmgtp]i?)b\s*/|(?i:bit)|bps")  # as links are rated
_PER_S: Final = re.compile(r"\s*/\s*s(?:ec)?$", re.IGNORECASE)
_AMOUNTS: Final = re.compile(rf"(?:{_NUMBER}\s*[A-Za-z]+\s*)+")
_CLOCK: Final = re.compile(r"(today|yesterday)?\s*(?:(\d{1,2}):(\d\d)(?::(\d\d))?)?")
_DATE_AND_REST: Final = re.compile(r"(\d{4}-\d\d-\d\d|\d{8}|\d{4}-?W\d\d(?:-?\d)?)(?:(T|_|-|\s+)(.+))?")
_ISO_CLOCK: Final = re.compile(r"\d\d|(?:\d{1,2}:\d\d(?::\d\d(?:[.,]\d+)?)?|\d{4}|\d{6}(?:[.,]\d+)?)")
_ZONE: Final = re.compile(r"\s*(Z|UTC|[+-](?:0\d|1[0-4])(?::?[0-5]\d)?)$")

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
        ("s sec secs second seconds", 1_000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 604_800_000),
        ("y year years", 365 * 86_400_000),
    )
    for name in names.split()
}


def _refused(text: str, expected: str, cause: str = "") -> ValueError:
    return ValueError(f"expected {expected}, got {text!r:.80}" + (f": {cause}" if cause else ""))


def _amount(text: str, units: Mapping[str, int], expected: str) -> Fraction:
    typed = text.strip().lower() if len(text) <= _CHARS_MAX else ""
    if _GROUPED.fullmatch(typed) or _POWER_OF_TEN.fullmatch(typed):
        return Fraction(typed.replace(",", ""))
    if _POINTS.fullmatch(typed.removesuffix("b").rstrip()):
        raise _refused(text, expected, _TWO_MEANINGS)
    if (found := _AMOUNT.fullmatch(typed)) is None or found[2] not in units:
        raise _refused(text, expected, "write decimals with a point, and thousands without a comma" * ("," in typed))
    if _ONE_POINT.fullmatch(found[1]):
        raise _refused(text, expected, _TWO_WITH_UNIT)
    return Fraction(found[1]) * units[found[2]]


def size_bytes(text: str) -> int:
    """A number of bytes. With a unit it is rounded to whole bytes, but never to 0, which often means no limit."""
    expected = "a size like 64KiB, 1.5G, 100MB or a number of bytes"
    _refuse_bits(text, expected)
    found = _amount(text, _BYTES, expected)
    if _WITHOUT_UNIT.fullmatch(text.strip()):
        raise _refused(text, expected, _TWO_MEANINGS)
    if found.denominator != 1 and found < 100:
        raise _refused(text, expected)
    return round(found)


def _refuse_bits(text: str, expected: str) -> None:
    if _BITS.search(text[:_CHARS_MAX]):
        raise _refused(text, expected, "a small b may mean bits: give bytes, with a capital B")


def count(text: str) -> int:
    expected = "a number like 5000, 200k, 1.5M or 1G"
    if (found := _amount(text, _COUNTS, expected)).denominator != 1:
        raise _refused(text, expected, "it is not a whole number")
    return int(found)


def is_none(text: str) -> bool:
    """Whether it says that there is no limit."""
    return text.strip().lower() in (NONE, "unlimited")


def bytes_per_s(text: str) -> int:
    """A rate of bytes. 0: no limit."""
    _refuse_bits(text, "a rate like 100MB/s or 1GiB")
    return 0 if is_none(text) else size_bytes(_without_per_s(text))


def count_per_s(text: str) -> int:
    """A rate of events. 0: no limit."""
    return 0 if is_none(text) else count(_without_per_s(text))


def _without_per_s(text: str) -> str:
    return _PER_S.sub("", text.strip()) if len(text) <= _CHARS_MAX else text


def duration_ms(text: str, *, may_be_months: bool = False) -> int:
    """One amount, or several with the largest unit first. Only 0 needs no unit.

    ``may_be_months``: the value is often that long, so ``m`` stands for minutes only after a smaller unit than years.
    """
    expected, typed = "a duration like 90s, 30min, 1h30m, 7d or 1w", text.strip() if len(text) <= _CHARS_MAX else ""
    if typed == "0":
        return 0
    if not _AMOUNTS.fullmatch(typed):
        hint = "write units in place of colons" if ":" in typed else "each number needs a unit" * typed[-1:].isdecimal()
        raise _refused(text, expected, hint)
    total, last_ms = Fraction(), 1 << 62
    for number, unit in _AMOUNT.findall(typed):
        is_unclear = unit == "m" and (last_ms == _MILLISECONDS["y"] or (may_be_months and not total))
        if is_unclear or unit == "M" or unit.lower() in ("mo", "month", "months"):
            raise _refused(text, expected, _MONTHS)
        if not 0 < (unit_ms := _MILLISECONDS.get(unit.lower(), 0)) < last_ms:
            raise _refused(text, expected, "begin with the largest unit, and use each once" * bool(unit_ms))
        if unit_ms == 1 and _POINTS.fullmatch(number):
            raise _refused(text, expected, "write milliseconds without a point")
        if _ONE_POINT.fullmatch(number):
            raise _refused(text, expected, _TWO_WITH_UNIT)
        total, last_ms = total + Fraction(number) * unit_ms, unit_ms
    if total.denominator != 1 or total >= 1 << 62:
        raise _refused(text, expected)
    return int(total)


def duration_s(text: str, *, may_be_months: bool = False) -> int:
    seconds, rest_ms = divmod(duration_ms(text, may_be_months=may_be_months), 1_000)
    if rest_ms:
        raise _refused(text, "whole seconds")
    return seconds


def retention_ms(text: str) -> int:
    """How long something is kept. Three minutes in place of three months would lose it, so ``3m`` is refused."""
    return duration_ms(text, may_be_months=True)


def retention_s(text: str) -> int:
    return duration_s(text, may_be_months=True)


def past_time(text: str, now: datetime) -> datetime:
    """A time or an age. ``now`` and the result have a time zone; a text without one is in local time. A time of day is
    the last such."""
    expected = "a time like 15:00, today, yesterday 8:30, 2027-01-31T08:00, or an age like 2h"
    try:
        found = _time(text.strip() if len(text) <= _CHARS_MAX else "", now)
    except _UnclearError as error:
        raise _refused(text, expected, str(error)) from None
    except ValueError, OverflowError:
        raise _refused(text, expected) from None
    if found > now:
        raise _refused(text, "a time that is not in the future")
    return found


class _UnclearError(Exception):
    """A value could be read in two ways. The text is the cause for the user."""


def _time(text: str, now: datetime) -> datetime:
    if text and (found := _CLOCK.fullmatch(text.lower())):
        local, clock = now.astimezone(), time(int(found[2] or 0), int(found[3] or 0), int(found[4] or 0))
        is_yesterday = found[1] == "yesterday" if found[1] else clock > local.time()
        return datetime.combine(local.date() - timedelta(days=is_yesterday), clock).astimezone()
    if (found := _DATE_AND_REST.fullmatch(text.upper())) and (day := date.fromisoformat(found[1])).year >= 1970:
        return datetime.combine(day, _time_of_day(found[2], found[3]) if found[3] else time()).astimezone()
    if text.isdecimal():
        raise _UnclearError("a number alone is not clear: add a unit, or write the date")
    if not _AMOUNTS.fullmatch(age := text.removesuffix("ago").rstrip()):
        raise ValueError(text)
    return now - timedelta(milliseconds=duration_ms(age))


def _time_of_day(separator: str, text: str) -> time:
    """Checks the form first: ``fromisoformat`` takes the 15 of 08-15 for a zone, and of 08.15 for a fraction."""
    zone = None if separator in "_-" else _ZONE.search(text)
    clock = text[: zone.start()] if zone else text
    if not _ISO_CLOCK.fullmatch(clock) or (zone and len(clock) == 2 and zone[1].startswith("-")):
        raise _UnclearError("write the time of day with a colon, as in 08:15, and a zone as in T08:15-05:00")
    padded = "0" + clock if clock[1] == ":" else clock
    return time.fromisoformat(padded + (zone[1].replace("UTC", "Z") if zone else ""))
