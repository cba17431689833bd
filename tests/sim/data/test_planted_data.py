"""Each guard of the data protocol is taken out, and a promise is seen to be broken: what neither the exploration nor
the histories would find, they do not test."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from shoalfs.mds import messages as m
from sim.broken import Broken
from sim.data import data_moves, data_run
from sim.data.data_spaces import PARTS, explore_part
from sim.data.data_world import DataWorld
from sim.data.data_writer import WRITE_BYTES
from sim.data.planted_data import BUGS
from sim.hunt import searches_for
from sim.raft.planted import planted


def many_leaving(seed: int) -> None:
    """The only copy of a chunk is with one of many who are leaving its group."""
    world = DataWorld(8, min_ack=1)
    group = world.md.map().groups[seed]
    (first, second) = group.targets
    chunk = world.write(group, {second})
    world.servers[first - 1].disk.pop(chunk, None)
    others = [server.id for server in world.servers if server.id not in group.targets]
    for members in (others[:2], others[2:4], others[4:6]):
        epoch = world.md.map().groups[seed].epoch
        world.md.do(m.ChangeGroup(group.id, epoch, tuple(members)), session=0)
        world.check()
    assert len(world.md.map().groups[seed].leaving) == 6
    world.until(world.settled, "it was found", 30)
    world.check()


def adjacent_extents(seed: int) -> None:
    """A move without faults makes one chunk of three extents."""
    history = data_moves.MoveHistory(seed, "safe copies")
    world = history.world
    group = world.md.map().groups[0]
    for slot in range(3):
        world.write(group, set(group.targets), slot * WRITE_BYTES)
    assert history.move_all(history.cold, 0) == [3 * WRITE_BYTES]
    assert len(world.extents()) == 1


WORLDS: dict[str, Callable[[int], Any]] = {
    **{pool: partial(data_run.history, pool=pool) for pool in data_run.POOLS},
    **{part: lambda seed, part=part: explore_part(part) for part in PARTS},
    **{f"moves, {pool}": partial(data_moves.history, pool=pool) for pool in data_run.POOLS},
    "many leaving": many_leaving,
    "adjacent extents": adjacent_extents,
}


def found(name: str) -> tuple[int, str]:
    """How many explorations or histories it took, and what was said. A crash of the code under test does not count."""
    bug = BUGS[name]
    count = 0
    with planted(bug):
        for seed in range(bug.seeds):
            for where in bug.where:
                if where in PARTS and seed:
                    continue  # it is the same each time
                count += 1
                try:
                    WORLDS[where](seed)
                except Broken as error:
                    return count, f"{where}: {error}"
    raise AssertionError(f"{name} is not found in {count} explorations and histories")


@searches_for(*(bug.plant for bug in BUGS.values()))
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, record_property: Callable[[str, object], None]) -> None:
    count, what = found(name)
    record_property("histories", count)
    print(f"{name}: {what}")


def test_there_are_enough() -> None:
    assert len(BUGS) >= 20


@pytest.mark.in_ci(
    "two writers",
    "old receipts",
    "made again",
    "repeated commit",
    "slow writer",
    "returning",
    "moving",
    "evicting",
    "overwrit*",
    "damage",
)
@pytest.mark.long
@pytest.mark.parametrize("part", PARTS)
def test_without_a_bug_the_exploration_finds_nothing(part: str) -> None:
    explored = explore_part(part)
    print(f"{part}: {explored}")
    assert explored.complete or explored.states >= PARTS[part].states


def test_without_a_bug_the_only_copy_is_found_among_many_leaving() -> None:
    many_leaving(0)


def test_without_a_bug_a_move_joins_extents_in_order() -> None:
    adjacent_extents(0)


def test_extents_joined_in_the_wrong_order_are_found() -> None:
    with planted(BUGS["a_move_joins_extents_in_the_wrong_order"]), pytest.raises(Broken, match="changed the bytes"):
        adjacent_extents(0)
