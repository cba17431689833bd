"""What a move reports: how far it is, at the rate that was set, and what it costs."""

import pytest
import trio

from shoalfs.cli.commands.tiers.tier import MeteredThrottle
from shoalfs.mds.messages import Pool
from shoalfs.tiers.costs import cost_line

MIB = 1 << 20


async def test_chunks_pass_at_the_rate_and_a_log_shows_the_time_left(autojump_clock, capsys):
    throttle = MeteredThrottle(MIB, None, 100 * MIB)
    with throttle.meter:
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(throttle.pace, 4 * MIB)
    assert trio.current_time() == pytest.approx(16, abs=0.1)
    assert capsys.readouterr().err == "moving: 12.0 MiB of 100 MiB, 1.0 MiB/s, about 87 s left\n"


async def test_what_was_copied_in_vain_is_no_progress(autojump_clock, capsys):
    throttle = MeteredThrottle(MIB, None, 100 * MIB)
    with throttle.meter:
        await throttle.pace(16 * MIB)
        throttle.linked(4 * MIB)
        await throttle.pace(MIB)
    assert capsys.readouterr().err.startswith("moving: 4.0 MiB of 100 MiB, ")


@pytest.mark.parametrize(
    ("label", "said"),
    [
        ("23 USD", ", 11.50 USD a month"),
        ("$4.5", ", $2.25 a month"),
        ("0.001", ", less than 0.01 a month"),
        ("0.023 USD/GB", ", cost: 0.023 USD/GB"),
        ("", "has no cost label"),
    ],
)
def test_only_a_plain_price_is_multiplied(label, said):
    assert said in cost_line(Pool(1, "cold", 1, 1, cost=label), 1 << 39)
