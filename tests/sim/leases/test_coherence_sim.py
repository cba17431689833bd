"""Leases in the simulated world: whatever breaks, no mount is told what is no longer true; and the checker that says so
finds planted mistakes."""

import pytest
import trio

from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.lease_table import LeaseTable
from shoalfs.mds.leases.recalls import Recalls
from shoalfs.mds.leases.session_table import SessionTable
from sim.hunt import hunt, searches_for
from sim.leases.coherence_world import CoherenceWorld
from sim.leases.lease_group import Group
from sim.seeds import seeds
from sim.world import simulate

SECONDS = 20.0
EVERYTHING = ("reset", "cut", "stop", "leader")
SILENCES = ("mute", "mute", "stop")
PLANTED_SEEDS = 100
FOUND_BY = {
    "no_grace_after_a_new_leader": 5,
    "a_late_answer_is_kept": 5,
    "names_are_not_recalled": 2,
    "nothing_is_dropped_for_a_new_leader": 2,
}


@pytest.mark.parametrize("seed", seeds(3, quick=0))
def test_no_mount_is_told_what_is_no_longer_true(seed: int):
    world = simulate(CoherenceWorld, seed, SECONDS, EVERYTHING)
    assert world.counts["questions"] > 300, world.counts
    assert world.counts["kernel"], "nothing was answered from a cache"
    assert world.counts["mutations"] > 40


@pytest.mark.release
@pytest.mark.parametrize("seed", seeds(1, quick=0))
def test_a_mount_that_was_silent_misses_no_change(seed: int):
    assert simulate(CoherenceWorld, seed, SECONDS, SILENCES).counts["mute"]


@pytest.mark.release
def test_with_nothing_broken_nothing_fails():
    world = simulate(CoherenceWorld, 1, SECONDS / 4, ("none",))
    assert set(world.counts) == {"questions", "kernel", "mutations", "PosixError", "none"}


# --- planted mistakes ------------------------------------------------------------------------------------------------


def acknowledged_before_it_is_dropped(patch: pytest.MonkeyPatch) -> None:
    real = MetadataCache.handle_invalidate

    async def early(self, request):
        trio.lowlevel.spawn_system_task(late, self, request)
        return type(await real(self, type(request)(request.session)))()

    async def late(self, request):
        await trio.sleep(0.05)
        await real(self, request)

    patch.setattr(MetadataCache, "handle_invalidate", early)


def leased_while_it_is_being_changed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaseTable, "_mark", lambda self, touched: None)
    patch.setattr(LeaseTable, "end", lambda self, change: None)


def no_grace_after_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SessionTable, "in_grace", lambda self, besides: False)


def a_late_answer_is_kept(patch: pytest.MonkeyPatch) -> None:
    real = LeaseCache.ask

    def ask(self):
        asking = real(self)
        self._asking.discard(asking)
        return asking

    patch.setattr(LeaseCache, "ask", ask)


def a_silent_session_is_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    real = Coherence._wait_recalled

    async def impatient(self, change):
        with trio.move_on_after(0.5):
            await real(self, change)

    patch.setattr(Coherence, "_wait_recalled", impatient)


def the_kernel_keeps_for_minutes(patch: pytest.MonkeyPatch) -> None:
    real = MetadataCache.left_s
    patch.setattr(MetadataCache, "left_s", lambda self: 300.0 if real(self) else 0.0)


def names_are_not_recalled(patch: pytest.MonkeyPatch) -> None:
    real = LeaseTable.begin

    def begin(self, *arguments, **options):
        change = real(self, *arguments, **options)
        for recall in change.recalls.values():
            recall.names.clear()
        return change

    patch.setattr(LeaseTable, "begin", begin)


def a_lost_answer_is_not_doubted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("shoalfs.fs.meta.metadata_cache.doubtful", lambda request: (set(), set()))


def nothing_is_dropped_for_a_new_leader(patch: pytest.MonkeyPatch) -> None:
    async def meet(self):
        await trio.lowlevel.checkpoint()

    patch.setattr(MetadataCache, "meet_new_leader", meet)


MISTAKES = [
    acknowledged_before_it_is_dropped,
    leased_while_it_is_being_changed,
    no_grace_after_a_new_leader,
    a_late_answer_is_kept,
    a_silent_session_is_not_waited_for,
    the_kernel_keeps_for_minutes,
    names_are_not_recalled,
    a_lost_answer_is_not_doubted,
    nothing_is_dropped_for_a_new_leader,
]


@searches_for(*MISTAKES)
@pytest.mark.parametrize("plant", MISTAKES)
def test_a_planted_mistake_is_found(plant, monkeypatch: pytest.MonkeyPatch):
    plant(monkeypatch)
    name = plant.__name__
    hunt(name, lambda seed: simulate(CoherenceWorld, seed, SECONDS, EVERYTHING), PLANTED_SEEDS, FOUND_BY.get(name, 0))


def missed_recalls_are_not_repeated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Recalls, "catch_up", lambda self, session: True)


@searches_for(missed_recalls_are_not_repeated)
def test_missed_recalls_that_are_not_repeated_are_found(monkeypatch: pytest.MonkeyPatch):
    missed_recalls_are_not_repeated(monkeypatch)
    hunt("no catching up", lambda seed: simulate(CoherenceWorld, seed, SECONDS, SILENCES), PLANTED_SEEDS, 9)


def an_admission_outlasts_its_leadership(patch: pytest.MonkeyPatch) -> None:
    make = Coherence.__init__

    def always_current(self, nursery, sessions, is_current, *rest):
        make(self, nursery, sessions, lambda: True, *rest)

    patch.setattr(Coherence, "__init__", always_current)


@searches_for(an_admission_outlasts_its_leadership)
def test_an_admission_that_outlasts_its_leadership_is_found(monkeypatch: pytest.MonkeyPatch):
    """Some acknowledgements take a second, and the same node always wins, so mutations wait through elections."""
    handle, elect = MetadataCache.handle_invalidate, Group.elect

    async def slowly(self, request):
        reply = await handle(self, request)
        await trio.sleep(1.0 if trio.current_time() % 0.2 < 0.1 else 0)
        return reply

    def history(seed: int) -> None:
        simulate(CoherenceWorld, seed, SECONDS, ("leader",))

    monkeypatch.setattr(MetadataCache, "handle_invalidate", slowly)
    monkeypatch.setattr(Group, "elect", lambda self, node: elect(self, 1))
    history(0)
    an_admission_outlasts_its_leadership(monkeypatch)
    hunt("an old admission", history, PLANTED_SEEDS, 1)
