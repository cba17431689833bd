"""The available space of a pool is what writes can fill."""

from types import SimpleNamespace

import pytest

from shoalfs.mds import messages as m
from shoalfs.mds.messages.pool_space import space_of


def disk(node, room, state=m.TargetState.UP, rack="", failed=""):
    """Both a target and its report. It takes writes up to 980 bytes."""
    sizes = {"capacity_bytes": 1000, "used_bytes": 980 - room}
    made = SimpleNamespace(node=node, rack=rack, state=state, media="", failed=failed, **sizes)
    made.id = made
    return made


CASES = {
    "copies": (1, 2, [disk("a", 100), disk("b", 100), disk("c", 100)], 150),
    "parity": (2, 3, [disk("a", 100), disk("b", 100), disk("c", 100)], 200),
    "only reserves": (1, 2, [disk("a", 0), disk("b", -10)], 0),
    "one large disk": (1, 2, [disk("a", 900), disk("b", 10), disk("c", 20)], 30),
    "one full disk": (2, 3, [disk("a", 900), disk("b", 900), disk("c", 0)], 0),
    "one large machine": (1, 2, [disk("a", 900), disk("a", 900), disk("b", 50)], 50),
    "one machine": (1, 2, [disk("a", 900), disk("a", 800)], 800),
    "one large rack": (1, 2, [disk("a", 900, rack="r"), disk("b", 900, rack="r"), disk("c", 50, rack="s")], 50),
    "draining": (1, 1, [disk("a", 900, m.TargetState.DRAINING), disk("b", 50)], 50),
    "down": (1, 2, [disk("a", 900, m.TargetState.DOWN), disk("b", 900)], 900),
    "not opened": (1, 1, [disk("a", 980, m.TargetState.DOWN, failed="is missing"), disk("b", 50)], 50),
    "no disk": (1, 2, [], 0),
}


@pytest.mark.parametrize(("data", "width", "disks", "available"), CASES.values(), ids=CASES)
def test_available_space(data, width, disks, available):
    space = space_of(m.Pool(1, "pool", width, width, data), disks, lambda target: target)
    assert available == space.available_bytes <= space.unused_bytes <= space.capacity_bytes
