"""Changes of names that return before they are committed, in the simulated world: whatever breaks, they are seen
everywhere, applied once and in their order, and durable after fsync; and planted mistakes are found."""

import stat

import pytest
import trio

from shoalfs.fs.pending.queue import queue_sender
from sim.broken import Broken
from sim.leases.file_world import CAUSES
from sim.names.directed_steps import DIRECTED, PAUSE_S
from sim.names.name_world import LARGE
from sim.names.planted_steps import MISTAKES
from sim.names.step_trees import Node, Tree
from sim.names.step_world import Changer, EagerStepWorld, StepWorld
from sim.patch_check import CheckedPatch
from sim.seeds import seeds
from sim.world import play, simulate

SECONDS = 10.0


@pytest.fixture
def no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_sender, "_PAUSE_S", PAUSE_S)


@pytest.mark.parametrize("seed", seeds(3, quick=0, in_ci=2))
def test_trees_are_those_of_their_calls_whatever_breaks(seed: int):
    counts = simulate(EagerStepWorld if seed % 2 else StepWorld, seed, SECONDS, CAUSES, calm_s=2.0).counts
    assert counts["calls"] > 10, counts


@pytest.mark.long
def test_without_faults_nothing_fails_and_many_calls_are_steps():
    counts = simulate(StepWorld, 1, SECONDS, ()).counts
    assert set(+counts) == {"calls", "looks", "synced", "steps"}, counts
    assert counts["steps"] > counts["calls"] / 8, counts


def test_a_slow_program_has_few_batches_and_all_is_committed_soon_without_fsync():
    async def script(world: StepWorld) -> None:
        changer = Changer(world.mounts[0])
        top, steps = await changer.plant(), changer.mount.sender
        await changer.mount.directories._ask_now(top.ino)
        for number in range(50):
            await changer.create(await changer.mkdir(top, b"%d" % number), b"f", LARGE if number % 3 else b"data")
            await trio.sleep(0.02)
        await trio.sleep(0.15)
        assert len(world.stored(top.ino)) == 100
        assert 0 < steps.batches <= 35, "at 10 ms there is one for each directory"

    play(StepWorld, script)


@pytest.mark.parametrize("seed", seeds(2, quick=1))
@pytest.mark.parametrize("name", DIRECTED)
@pytest.mark.long
def test_a_directed_history_passes(name: str, seed: int, no_timer: None):
    play(StepWorld, DIRECTED[name], seed)


@pytest.mark.long
@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_found(name: str, no_timer: None):
    plant, script = MISTAKES[name]
    with CheckedPatch() as patch:
        plant(patch)
        with pytest.raises(Broken):
            play(StepWorld, script)


# --- the checker -----------------------------------------------------------------------------------------------------

DIRECTORY, FILE = stat.S_IFDIR | 0o755, stat.S_IFREG | 0o644


def two_files_and_a_directory() -> Tree:
    tree = Tree(Node(stat.S_IFDIR, 1), session=1)
    for ino, name, mode in ((2, b"f", FILE), (3, b"g", FILE), (4, b"d", DIRECTORY)):
        node = Node(stat.S_IFMT(mode), ino)
        tree.begin(name.decode(), {(tree.top, name): node}, {node: stat.S_IMODE(mode)})
        tree.end()
    return tree


def test_nothing_may_overtake_a_file():
    two_files_and_a_directory().check_stored({(1, b"f"): (2, FILE)})
    with pytest.raises(Broken):
        two_files_and_a_directory().check_stored({(1, b"g"): (3, FILE)})
    with pytest.raises(Broken):
        two_files_and_a_directory().check_stored({(1, b"g"): (3, FILE), (1, b"d"): (4, DIRECTORY)})


def test_a_store_that_goes_back_is_found():
    tree = two_files_and_a_directory()
    tree.check_stored({(1, b"f"): (2, FILE), (1, b"g"): (3, FILE), (1, b"d"): (4, DIRECTORY)})
    with pytest.raises(Broken):
        tree.check_stored({(1, b"f"): (2, FILE), (1, b"g"): (3, FILE)})


def test_an_old_state_may_be_seen_only_by_a_look_that_began_before():
    tree = two_files_and_a_directory()
    tree.check_name(2, tree.top, b"d", None)
    with pytest.raises(Broken):
        tree.check_name(3, tree.top, b"d", None)
