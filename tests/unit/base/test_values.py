"""Each kind of value is typed in one way, wherever it is given."""

import contextlib
import random
from datetime import UTC, datetime, timedelta

import pytest

from shoalfs.base import units, values
from shoalfs.host.mount_options import parse_options
from shoalfs.process.config import load

NOW = datetime(2027, 1, 31, 12, 0).astimezone()


def past_time(text):
    return (NOW - values.past_time(text, NOW)) / timedelta(hours=1)


MEANINGS = {
    values.size_bytes: {"17": 17, "100M": 100 << 20, "2Gi": 2 << 30, "1.5GiB": 3 << 29, "4 MB": 4e6, "1Mib": 1 << 20}
    | {"1e9": 10**9, "1,000,000": 10**6, "4096.0": 4096, "10gb": 10**10, "0.500k": 512},
    values.bytes_per_s: {"100MB/s": 10**8, "1MiB": 1 << 20, "none": 0, "0": 0, "Unlimited": 0, "1 GB/sec": 10**9},
    values.count: {"10k": 10_000, "1.5M": 1_500_000, "50m": 50_000_000, "1,000": 1_000, "1_000": 1_000, "1e+06": 10**6},
    values.count_per_s: {"20/s": 20, "200.0": 200, "None": 0},
    values.duration_ms: {"0": 0, "250ms": 250, "1.5s": 1_500, "1s 5ms": 1_005},
    values.duration_s: {"30min": 1_800, "30m": 1_800, "1w": 604_800, "2 days": 172_800, "1h30m": 5_400, "12H": 43_200}
    | {"7D": 604_800, "1d12h": 129_600, "30mins": 1_800, "1y": 365 * 86_400},
    values.retention_s: {"3min": 180, "1h30m": 5_400, "90d": 90 * 86_400, "1y6min": 365 * 86_400 + 360, "0": 0},
    past_time: {"today": 12, "8:30": 3.5, "15:00": 21, "yesterday 8:00": 28, "30min": 0.5, "20270131": 12}
    | {"Today": 12, "2h ago": 2, "2027-01-31 8:00": 4, "2027-01-31_08:30": 3.5, "20270131-083000": 3.5},
}
REFUSED = {
    values.size_bytes: [
        "",
        "-1",
        "1.5",
        "0.0001K",
        "1e-3",
        "none",
        "1MiB/s",
        "9" * 5_000,
        "100.000",
        "100.0",
        "1,500G",
        "1e999",
        "2.000GB",
        "1.500 G",
    ],
    values.bytes_per_s: ["10Gb/s", "1Gbit/s", "1M/h", "10gb/s", "1Gib/s", "100Mbps"],
    values.count: ["1.5", "1KiB", "250.000", "1.000.000", "1,00", "0,500", "1.500k"],
    values.duration_s: [
        "7",
        "d",
        "-1d",
        "1M",
        "500ms",
        "none",
        "9" * 30 + "w",
        "1h30",
        "30m1h",
        "1h1h",
        "30.000ms",
        "1y6m",
        "1y 6m",
        "1.000h",
    ],
    values.retention_s: ["3m", "3 m", "1y6m", "6m30s"],
    past_time: ["", "25:00", "today 15:00", "2027-02-01", "999999999w", "soon", "1799012301234", "1799012301", "0"]
    + [f"2026-01-03{rest}" for rest in ("_08-15", "T08-10", " 08.15", "T08:15.5", "+02:00", "_08:15-10")],
}


@pytest.mark.parametrize("parse", MEANINGS)
def test_meanings_and_refusals(parse):
    assert {text: parse(text) for text in MEANINGS[parse]} == MEANINGS[parse]
    for text in REFUSED.get(parse, ()):
        with pytest.raises(ValueError, match=r"^expected .{,200}$"):
            parse(text)


@pytest.mark.parametrize("parse", MEANINGS)
def test_any_text_gives_a_value_or_a_value_error(parse):
    chance, parts = random.Random(1), [*"0019.:- \n\0²٣kMBswT", "iB", "/s", "today", "0001-01-01", "9" * 19]
    parts += [*",_+eEhyZW", ".000", "ago", "2026-01-03", "08", "UTC", "unlimited"]
    for _ in range(3_000):
        with contextlib.suppress(ValueError):
            assert parse("".join(chance.choices(parts, k=chance.randrange(6)))) >= 0


def test_numbers_in_any_convention_are_taken_as_meant_or_refused():
    chance, taken = random.Random(3), 0
    for _ in range(3_000):
        number = chance.randrange(1, 1_000) * 10 ** chance.randrange(9)
        text = f"{number:,}".replace(",", chance.choice(["", ",", ".", "_", " ", "'", "\N{NARROW NO-BREAK SPACE}"]))
        parse, unit = chance.choice(
            [(values.count, ""), (values.size_bytes, ""), (values.size_bytes, " B"), (values.duration_ms, "ms")]
            + [(values.size_bytes, "GB"), (values.count, "k"), (values.duration_s, "h")] * (number < 10**6)
        )
        with contextlib.suppress(ValueError):
            assert parse(text + unit) == number * parse(f"1{unit}"), text
            taken += 1
    assert taken > 1_000


def test_times_in_any_convention_are_taken_as_meant_or_refused():
    chance, taken = random.Random(4), 0
    for _ in range(5_000):
        meant = datetime(2026, 7, 1) + timedelta(minutes=chance.randrange(100_000))
        day = chance.choice(["%Y-%m-%d", "%Y%m%d", "%Y/%m/%d", "%d.%m.%Y", "%Y.%m.%d", "%y%m%d", "%d%m%Y"])
        clock = chance.choice(":-._h").join(["%H", "%M", "%S"][: chance.choice([2, 3])])
        clock = chance.choice([clock, clock, "%H%M", "%H%M%S", "%I:%M %p"])
        zone, hours = chance.choice([("", None), ("", None), ("Z", 0), (" UTC", 0), ("+02:00", 2), (" -0500", -5)])
        text = chance.choice([meant.strftime(day + chance.choice("T _-t.") + clock) + zone] * 9 + [f"{meant:%s}123"])
        if hours is not None:
            meant = meant.replace(tzinfo=UTC) - timedelta(hours=hours)
        with contextlib.suppress(ValueError):
            assert values.past_time(text, NOW) == meant.astimezone(), text
            taken += 1
    assert taken > 300


def test_what_is_printed_can_be_typed():
    chance = random.Random(2)
    for number in (1_000 + chance.getrandbits(bits) for bits in range(1, 55)):
        assert values.size_bytes(units.size(number)) == pytest.approx(number, rel=0.05)
        assert number / 2 <= values.duration_ms(units.duration(number)) <= number
        assert values.duration_ms(units.period(number)) == number


def test_mount_options_and_keys_take_the_same():
    options = parse_options("dirty-bytes=1.5G,attr-timeout-ms=2s,outage-limit-ms=none,receivers=2")
    found = load(None, options | {"mds.scrub_bytes_per_s": "100MB/s", "mds.target_out_ms": "30min"})
    mount = found.mount
    assert (mount.dirty_bytes, mount.attr_timeout_ms, mount.outage_limit_ms, mount.receivers) == (3 << 29, 2_000, 0, 2)
    assert (found.mds.scrub_bytes_per_s, found.mds.target_out_ms) == (10**8, 1_800_000)
