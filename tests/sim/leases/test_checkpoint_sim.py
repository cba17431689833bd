"""Checkpoints and a followed log in the simulated world: whatever breaks, a load finds the old checkpoint or the new
one, whole, and what was saved survives; and planted mistakes are found."""

from typing import Any

import pytest
from msgspec.structs import replace

from harness.in_process.metadata import bounded
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.ops import invalidation
from sim.broken import Broken
from sim.hunt import hunt, searches_for
from sim.leases.checkpoint_world import (
    CHECKPOINT_CAUSES,
    CheckpointCall,
    CheckpointWorld,
    check_checkpoints,
)
from sim.seeds import seeds
from sim.world import simulate

SECONDS = 14.0
PLANTED_SECONDS = 6.0
PLANTED_SEEDS = 20


@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_a_load_finds_a_whole_checkpoint_whatever_breaks(seed: int):
    counts = simulate(CheckpointWorld, seed, SECONDS, CHECKPOINT_CAUSES).counts
    assert counts["save done"] > 10, counts
    assert counts["load done"] > 20, counts
    assert counts["records"], counts


@pytest.mark.release
def test_with_nothing_broken_every_save_and_load_succeeds():
    counts = simulate(CheckpointWorld, 1, SECONDS, ()).counts
    assert counts["save done"] > 50, counts
    assert not counts["save unknown"] + counts["load unknown"], counts


@pytest.mark.release
def test_power_is_lost_and_the_log_is_followed():
    counts = [simulate(CheckpointWorld, seed, SECONDS, ("power",)).counts for seed in range(2)]
    assert sum(c["power"] for c in counts) > 3
    assert min(c["records"] for c in counts) > 10


Patch = pytest.MonkeyPatch


def a_commit_does_not_wait_for_disks(patch: Patch) -> None:
    real = ChunkWriter.store

    async def store(self: Any, *arguments: Any, **options: Any) -> Any:
        return await real(self, *arguments, **options | {"durable": False})

    async def make_durable(self: Any, chunks: Any) -> Any:
        return [one._replace(receipts=tuple(replace(r, durable=True) for r in one.receipts)) for one in chunks]

    patch.setattr(ChunkWriter, "store", store)
    patch.setattr(ChunkWriter, "make_durable", make_durable)


def a_rename_is_not_told_to_who_looked_the_name_up(patch: Patch) -> None:
    real = invalidation.touched_by

    def touched_by(txn: Any, commands: Any) -> Any:
        found = real(txn, commands)
        found.names.clear()
        return found

    patch.setattr("shoalfs.mds.leases.coherence.touched_by", touched_by)


def nothing_is_committed_before_the_rename(patch: Patch) -> None:
    async def nothing(self: Any, *arguments: Any, **options: Any) -> None:
        """Neither an fsync nor a close nor a rename has it done."""

    patch.setattr(QueueSender, "commit", nothing)
    patch.setattr(Vfs, "_harden", nothing)


MISTAKES = {
    a_commit_does_not_wait_for_disks: (("power",), 7),
    a_rename_is_not_told_to_who_looked_the_name_up: ((), 0),
    nothing_is_committed_before_the_rename: (("kill",), 0),
}
"""The faults among which each is looked for, and which history finds it."""


@searches_for(*MISTAKES)
@pytest.mark.parametrize("plant", MISTAKES)
def test_a_planted_mistake_is_found(plant: Any, monkeypatch: Patch):
    plant(monkeypatch)
    causes, first = MISTAKES[plant]

    def history(seed: int) -> None:
        simulate(CheckpointWorld, seed, PLANTED_SECONDS, causes, calm_s=1.0)

    hunt(plant.__name__, history, PLANTED_SEEDS, first)


@pytest.mark.long
def test_commands_that_do_little_change_nothing():
    """As if one command could remove a single extent."""
    with bounded(rows_max=1):
        simulate(CheckpointWorld, 2, PLANTED_SECONDS, CHECKPOINT_CAUSES)


# --- the checker ------------------------------------------------------------------------------------------------------


def save(value, began, ended):
    return CheckpointCall(1, began, True, value, ended)


def load(value, began, ended):
    return CheckpointCall(2, began, False, value, ended)


def test_a_load_that_goes_back_is_found():
    calls = [save(b"a", 1, 2), save(b"b", 3, 4), load(b"b", 5, 6)]
    assert check_checkpoints(calls) == 3
    with pytest.raises(Broken, match="no register"):
        check_checkpoints([*calls, load(b"a", 7, 8)])
    with pytest.raises(Broken, match="no register"):
        check_checkpoints([*calls, load(b"", 7, 8)])
