"""Open files, locks and the times of directories outlast mounts that are away, and changes of the leader."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.mds.client import report_parts
from shoalfs.mds.leases.session_table import SessionTable
from shoalfs.mds.leases.sharing import Sharing
from shoalfs.mds.locks.client import LockClient
from shoalfs.mds.messages import DateDirectory
from sim.broken import Broken
from sim.hunt import searches_for
from sim.leases.absence_world import simulate
from sim.seeds import seeds


@pytest.fixture(autouse=True)
def small_messages(monkeypatch):
    monkeypatch.setattr(report_parts, "PART_INODES_MAX", 2)


def a_new_leader_learns_only_of_the_first_open_files(patch):
    patch.setattr("shoalfs.mds.client.session.parts_of", lambda report: iter([replace(report, opens=report.opens[:2])]))


def files_that_a_silent_mount_has_cached_count_as_closed(patch):
    patch.setattr(SessionTable, "may_be_open", lambda self, ino: ino in self._holders or bool(self.unreported))


def a_lost_lock_fences_no_writer(patch):
    patch.setattr(FileHandle, "check_locks", lambda self: None)


def a_mount_decides_about_locks_after_its_lease(patch):
    real = LockClient.set

    async def at_once(self, lock):
        return self._set_locally(lock) if self._is_local(lock.ino) else await real(self, lock)

    patch.setattr(LockClient, "set", at_once)


def a_directory_keeps_the_time_at_which_sharing_ended(patch):
    async def with_the_present(self, shared):
        with suppress(ShoalError):
            await self._date(DateDirectory(shared.ino, (self.now_ns(), self.now_ns())))

    patch.setattr(Sharing, "_store_times", with_the_present)


MISTAKES = {
    a_new_leader_learns_only_of_the_first_open_files: (5, "an open file .* is gone"),
    files_that_a_silent_mount_has_cached_count_as_closed: (16, "an open file .* is gone"),
    a_lost_lock_fences_no_writer: (3, "under a lock that another has taken"),
    a_mount_decides_about_locks_after_its_lease: (3, "got a lock that another has taken"),
    a_directory_keeps_the_time_at_which_sharing_ended: (3, "after its last change"),
}
"""Each with a seed that finds it, and the checker's words."""


@pytest.mark.parametrize("seed", seeds(20, quick=0))
def test_promises_hold_while_mounts_are_away(seed):
    simulate(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", sorted({seed for seed, _ in MISTAKES.values()}))
def test_histories_that_find_the_mistakes_pass_without_them(seed):
    simulate(seed)


@searches_for(*MISTAKES)
@pytest.mark.parametrize("plant", MISTAKES, ids=lambda plant: plant.__name__)
def test_a_planted_mistake_is_found(plant, monkeypatch):
    seed, words = MISTAKES[plant]
    plant(monkeypatch)
    with pytest.raises(Broken, match=words):
        simulate(seed)
