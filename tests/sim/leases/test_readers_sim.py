"""No reader gives an old answer, whatever its state; and the checker finds planted mistakes."""

import pytest

from shoalfs.fs.meta.leased_directories import LeasedDirectories
from shoalfs.mds.leader import directory_grants
from shoalfs.mds.leases.directory_leases import DirectoryLeases
from shoalfs.mds.readers import service
from sim.hunt import hunt
from sim.leases.reader_world import simulate
from sim.seeds import seeds

SECONDS = 12.0
FAULTS = ("reset", "cut", "stop", "leader", *["none"] * 8)

_invalidate, _directories_of = LeasedDirectories.invalidate, directory_grants._directories_of
MISTAKES = {
    "a read below the index": (service, "has_applied", lambda txn, index: True),
    "nothing is split off": (DirectoryLeases, "split_off", lambda self, inos: None),
    "busy inodes are covered": (DirectoryLeases, "busy_in", lambda self, directory: []),
    "one directory of a hard link": (directory_grants, "_directories_of", lambda *both: _directories_of(*both)[:1]),
    "recalled inodes are covered": (LeasedDirectories, "covers", lambda self, lease, ino: ino not in lease.busy),
    "recalled names are covered": (
        LeasedDirectories,
        "invalidate",
        lambda self, inos, names=(): _invalidate(self, inos),
    ),
}


@pytest.mark.parametrize("seed", seeds(3, quick=1))
def test_no_mount_gets_an_old_answer_from_a_reader(seed):
    world = simulate(seed, SECONDS, FAULTS)
    assert sum(mount.metadata.readers.answers for mount in world.mounts) > 20, world.counts
    assert world.counts["mutations"] > 5


@pytest.mark.long
@pytest.mark.release
@pytest.mark.parametrize("name", MISTAKES)
def test_a_planted_mistake_is_found(name, monkeypatch):
    monkeypatch.setattr(*MISTAKES[name])
    hunt(name, lambda seed: simulate(seed, SECONDS, FAULTS), 100, 0)
