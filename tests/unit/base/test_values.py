"""Each kind of value is typed in one way, wherever it is given."""

import contextlib
import random
from datetime import datetime, timedelta

import pytest

from shoalfs.base import units, values
from shoalfs.host.mount_options import parse_options
from shoalfs.process.config import load

NOW = datetime(2027, 1, 31, 12, 0).astimezone()


def past_time(text):
    return (NOW - values.past_time(text, NOW)) / timedelta(hours=1)


MEANINGS = {
    values.size_bytes: {"17": 17, "100M": 100 << 20, "2Gi": 2 << 30, "1.5GiB": 3 << 29, "4 MB": 4e6, "1Mib": 1 << 20},
    values.bytes_per_s: {"100MB/s": 10**8, "1MiB": 1 << 20, "none": 0, "0": 0},
    values.count: {"10k": 10_000, "1.5M": 1_500_000, "50m": 50_000_000},
    values.count_per_s: {"20/s": 20, "None": 0},
    values.duration_ms: {"0": 0, "250ms": 250, "1.5s": 1_500},
    values.duration_s: {"30min": 1_800, "30m": 1_800, "1w": 604_800, "2 days": 172_800},
    past_time: {"today": 12, "8:30": 3.5, "15:00": 21, "yesterday 8:00": 28, "30min": 0.5, "20270131": 12},
}
REFUSED = {
    values.size_bytes: ["", "-1", "1.5", "0.0001K", "1e-3", "none", "1MiB/s", "9" * 5_000],
    values.bytes_per_s: ["10Gb/s", "1Gbit/s", "1M/h"],
    values.count: ["1.5", "1KiB"],
    values.duration_s: ["7", "d", "-1d", "1M", "500ms", "none", "9" * 30 + "w"],
    past_time: ["", "25:00", "today 15:00", "2027-02-01", "999999999w", "soon"],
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
    for _ in range(3_000):
        with contextlib.suppress(ValueError):
            assert parse("".join(chance.choices(parts, k=chance.randrange(6)))) >= 0


def test_what_is_printed_can_be_typed():
    chance = random.Random(2)
    for number in (1_000 + chance.getrandbits(bits) for bits in range(1, 55)):
        assert values.size_bytes(units.size(number)) == pytest.approx(number, rel=0.05)
        assert number / 2 <= values.duration_ms(units.duration(number)) <= number


def test_mount_options_and_keys_take_the_same():
    options = parse_options("dirty-bytes=1.5G,attr-timeout-ms=2s,outage-limit-ms=none,receivers=2")
    found = load(None, options | {"mds.scrub_bytes_per_s": "100MB/s", "mds.target_out_ms": "30min"})
    mount = found.mount
    assert (mount.dirty_bytes, mount.attr_timeout_ms, mount.outage_limit_ms, mount.receivers) == (3 << 29, 2_000, 0, 2)
    assert (found.mds.scrub_bytes_per_s, found.mds.target_out_ms) == (10**8, 1_800_000)
