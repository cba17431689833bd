"""When a mount keeps the images of data sets in memory, and when it gives that memory back."""

from types import SimpleNamespace

import pytest
import trio

from shoalfs.base.limits import MIB
from shoalfs.fs.base.memory import Budget
from shoalfs.fs.fuse.image_memory import ImageMemory


class Machine:
    def __init__(self, budget):
        self.room_mib, self.held_mib, self.reads, self.is_cleared = 4000, 0, 0, False
        self.images = ImageMemory(self, budget, lambda: self.room_mib * MIB)

    def keep_neighbours(self, size_bytes):
        self.held_mib = size_bytes // MIB

    def clear(self):
        self.is_cleared = True

    def read(self, ino, mib, is_sealed=True):
        self.images.note(SimpleNamespace(ino=ino, used_bytes=mib * MIB, is_sealed=is_sealed))
        return self.held_mib


def test_images_are_kept_only_while_all_fit():
    machine = Machine(Budget())
    assert [machine.read(ino, 500) for ino in (1, 1, 2, 3)] == [500, 500, 1000, 0]


def test_mount_with_other_files_keeps_no_neighbours():
    machine = Machine(Budget())
    assert [machine.read(1, 5), machine.read(2, 5, is_sealed=False), machine.read(3, 5)] == [5, 0, 0]


@pytest.mark.parametrize("budget", [Budget(cache_bytes=200 * MIB), Budget().under(2000 * MIB)])
def test_limit_of_the_user_is_not_exceeded(budget):
    machine = Machine(budget)
    assert [machine.read(ino, 150) for ino in (1, 2)] == [150, 0]


async def test_memory_is_freed_under_pressure_and_when_idle(nursery, autojump_clock):
    machine = Machine(Budget())
    machine.read(1, 1000)
    nursery.start_soon(machine.images.run, lambda: machine.reads)
    for machine.room_mib, held_mib in ((1000, 1000), (999, 0), (3000, 0), (4000, 1000)):
        machine.reads += 1
        await trio.sleep(50)
        assert (machine.held_mib, machine.is_cleared) == (held_mib, False)
    await trio.sleep(20)
    assert machine.is_cleared


async def test_few_evicted_files_are_fetched_without_their_neighbours(nursery, autojump_clock):
    machine = Machine(Budget())
    machine.read(1, 1000)
    nursery.start_soon(machine.images.run, lambda: machine.reads)
    for read_mib, held_mib in ((0, 1000), (800, 1000), (190, 0), (30, 0), (40, 1000), (930, 0)):
        machine.reads += read_mib * MIB
        await trio.sleep(5)
        assert machine.held_mib == held_mib
