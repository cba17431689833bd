"""Raft's promises when members that are behind get their entries from the backlog, also one that is too small."""

import pytest

from shoalfs.mds.raft import backlog, backlog_files
from sim.broken import Broken
from sim.raft.faults import KINDS
from sim.raft.raft_run import history
from sim.raft.world import World
from sim.seeds import seed_range


def histories(directory, seeds):
    return [
        history(seed, directory / f"{seed}-{name}", KINDS[name]) for seed in seeds for name in ("power", "snapshot")
    ]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(backlog_files, "PIECE_BYTES", 4_096)
    monkeypatch.setattr(World, "backlog_bytes_max", 1 << 30)


@pytest.mark.parametrize("bytes_max", [1 << 15, pytest.param(1 << 30, marks=pytest.mark.long)])
@pytest.mark.long
def test_promises_hold(bytes_max, directory, monkeypatch):
    monkeypatch.setattr(World, "backlog_bytes_max", bytes_max)
    worlds = histories(directory, seed_range(2))
    assert sum(world.met["backlog read"] for world in worlds) > 5


@pytest.mark.long
def test_entries_of_another_place_are_found(directory, monkeypatch):
    real = backlog.Backlog.loaded

    def shifted(self, piece, entries):
        commands = [command for command, _, _ in entries[::-1]]
        real(self, piece, [(command, *entry[1:]) for command, entry in zip(commands, entries, strict=True)])

    monkeypatch.setattr(backlog.Backlog, "loaded", shifted)
    with pytest.raises(Broken):
        histories(directory, range(10))
