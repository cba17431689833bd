"""Which servers a client reports as slow."""

from msgspec.structs import replace

from shoalfs.base.limits import MIB
from shoalfs.base.speeds import Work
from shoalfs.fs.chunks.slowness import Comparison, Done, slowest
from shoalfs.mds import messages as m
from unit.fs.world import make_map

TARGETS = make_map(targets=4).targets


def compared(*seconds: float, mib: int = 100) -> Comparison:
    comparison = Comparison()
    comparison.add([Done(at, Work(mib * MIB, took), took) for at, took in enumerate(seconds, 1)], 0.0)
    return comparison


def test_only_a_large_and_costly_difference_is_reported():
    assert compared(1, 1, 10, 1).slow(TARGETS) == [m.SlowTarget(3, True, 10)]
    assert compared(10, 10, 30, 10).slow(TARGETS) == []
    assert compared(0.01, 0.01, 1, 0.01, mib=1).slow(TARGETS) == []
    assert compared(0.1, 10, 10, 10).slow(TARGETS) == [], "one on this machine does not make the others slow"


def test_hard_disks_are_not_compared_with_flash():
    mixed = [replace(target, media="hdd" if target.id == 3 else "ssd") for target in TARGETS]
    assert compared(1, 1, 10, 1).slow(mixed) == []


def test_a_report_ends_when_it_is_old():
    comparison = compared(1, 1, 10, 1)
    comparison.add([], 120.0)
    assert comparison.slow(TARGETS) == []


def test_the_slowest_are_reported_once():
    found = slowest([m.SlowTarget(target, True, target + more) for target in range(40) for more in (9, 5)])
    assert [(one.target, one.factor) for one in found] == [(target, target + 9) for target in range(39, 23, -1)]
