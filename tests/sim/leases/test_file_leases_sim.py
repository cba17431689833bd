"""Write leases in the simulated world: whatever breaks, bytes of files are registers and a log is a log, as
docs/internals/leases.md promises; and the checkers that say so find planted mistakes."""

import pytest

from sim.broken import Broken
from sim.hunt import hunt, searches_for
from sim.leases.file_histories import FileCall, LogCall, check_log, check_registers
from sim.leases.file_world import CAUSES, FileWorld, OrderedFileWorld
from sim.leases.planted_leases import MISTAKES, grants_come_late
from sim.names.test_order_sim import commands_pass_the_queue, ready_entries_pass_waiting_ones
from sim.seeds import seeds
from sim.world import simulate

SECONDS = 14.0
PLANTED_SECONDS = 6.0
PLANTED_SEEDS = 80
FOUND_BY = {
    "readers_may_cache_what_somebody_writes": 114,
    "a_writer_that_is_silent_is_not_waited_for": 22,
    "appends_during_a_commit_count_as_committed": 2,
    "a_close_reports_an_open_that_is_under_way": 11,
    "a_new_leader_does_not_wait_for_reports": 1,
    "a_lost_session_is_no_matter_to_what_was_written": 2,
    "a_second_writer_is_not_in_the_way_of_the_first": 7,
}


@pytest.mark.parametrize("seed", seeds(3, quick=0))
def test_bytes_are_registers_whatever_breaks(seed: int):
    world = simulate(FileWorld, seed, SECONDS, CAUSES)
    counts = world.counts
    assert counts["checked"] > 30, counts
    assert counts["late"] > 10, "little was kept, so little was tried"
    assert counts["kernel"], "nothing was read from a cache"
    assert counts["records"]
    assert counts["commits checked"]
    excused = sum(count for what, count in counts.items() if what.startswith("excused"))
    assert excused < counts["writes"] / 2, counts


@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_bytes_are_registers_also_if_closes_do_not_wait(seed: int):
    counts = simulate(OrderedFileWorld, seed, SECONDS, CAUSES).counts
    assert counts["closed early"], counts
    assert counts["closed as a step"], counts


@searches_for(ready_entries_pass_waiting_ones, commands_pass_the_queue)
def test_a_name_that_overtakes_a_closed_file_is_found(monkeypatch: pytest.MonkeyPatch):
    class PlantedWorld(OrderedFileWorld):
        async def _make_files(self, mount):
            monkeypatch.undo()  # with the mistakes, the world would begin before its files are committed
            await super()._make_files(mount)
            ready_entries_pass_waiting_ones(monkeypatch)
            commands_pass_the_queue(monkeypatch)

    hunt("no place", lambda seed: simulate(PlantedWorld, seed, PLANTED_SECONDS, ()), PLANTED_SEEDS, 2)


@pytest.mark.release
def test_without_faults_nothing_fails_and_nothing_is_excused():
    world = simulate(FileWorld, 1, SECONDS, ())
    told = {"reads", "writes", "kernel", "commits checked", "checked", "records", "late", "appended late"}
    assert world.counts["appended late"] > 10, "few appends were kept in memory"
    assert set(world.counts) <= told, world.counts


@searches_for(*(plant for plant, *_ in MISTAKES.values()))
@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_found(name: str, monkeypatch: pytest.MonkeyPatch):
    plant, causes = MISTAKES[name]
    plant(monkeypatch)

    def history(seed: int) -> None:
        simulate(FileWorld, seed, PLANTED_SECONDS, causes, calm_s=1.0)

    hunt(name, history, 2 * PLANTED_SEEDS, FOUND_BY.get(name, 0))


@searches_for(grants_come_late)
def test_recalls_may_overtake_grants(monkeypatch: pytest.MonkeyPatch):
    grants_come_late(monkeypatch)
    assert simulate(FileWorld, 0, PLANTED_SECONDS, (), calm_s=1.0).counts["late"]


def test_there_are_enough():
    assert len(MISTAKES) >= 16


# --- the checkers ----------------------------------------------------------------------------------------------------

PLACE = ("f", 0)


def write(mount, value, began, ended, **more):
    return FileCall(mount, mount, PLACE, began, True, value, ended, **more)


def read(mount, value, began, ended):
    return FileCall(mount, mount, PLACE, began, False, value, ended)


def test_a_read_of_what_was_written_over_is_found():
    calls = [write(1, b"a", 1, 2), write(2, b"b", 3, 4), read(3, b"a", 5, 6)]
    with pytest.raises(Broken, match="is no register"):
        check_registers(calls, b"")
    calls[1].ended = 7  # it may not have happened yet
    assert check_registers(calls, b"") == 3


def test_writes_lost_with_a_session_are_excused_to_its_mount():
    lost = write(1, b"a", 1, 2, excused="session ended")
    assert check_registers([lost, read(1, b"a", 3, 4), read(2, b"", 5, 6)], b"")
    with pytest.raises(Broken):
        check_registers([lost, read(2, b"a", 3, 4), read(2, b"", 5, 6)], b"")


def test_what_is_on_its_way_may_be_read_beside_the_writer_only():
    late = write(1, b"a", 1, 9)
    others = [read(1, b"a", 2, 3), read(2, b"", 4, 5)]
    assert check_registers([late, *others], b"")
    with pytest.raises(Broken):
        check_registers([late, read(3, b"a", 2, 3), read(2, b"", 4, 5)], b"")


def appended(value, began, ended):
    return LogCall(1, began, True, value, ended)


def listed(value, began, ended):
    return LogCall(2, began, False, value, ended)


@pytest.mark.parametrize(
    ("reads", "what"),
    [
        ([listed(b"aabb", 5, 6)], None),
        ([listed(b"aaaabb", 5, 6)], "there twice"),
        ([listed(b"aa", 5, 6)], "had been appended"),
        ([listed(b"aabbcc", 5, 6)], "nobody had appended"),
        ([listed(b"aab", 5, 6)], "nobody had appended"),
        ([listed(b"aabb", 5, 6), listed(b"bbaa", 7, 8)], "does not continue"),
    ],
)
def test_a_log_is_read_whole_in_one_order(reads, what):
    calls = [appended(b"aa", 1, 2), appended(b"bb", 3, 4), *reads]
    if what is None:
        assert check_log(calls, 2) == 2
        return
    with pytest.raises(Broken, match=what):
        check_log(calls, 2)
