"""Files that stay in the native extension until their commit are seen everywhere, and committed in the order of their
calls; and planted mistakes are found."""

import pytest

from shoalfs.fs.pending.calls.native_creates import NativeCreates
from shoalfs.fs.pending.calls.native_files import NativeFiles
from shoalfs.fs.pending.closing.file_changes import FileChanges
from shoalfs.fs.pending.queue import queue_sender
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from sim.broken import Broken
from sim.leases.file_world import CAUSES
from sim.names import saving_world as histories
from sim.names.directed_steps import PAUSE_S
from sim.names.saving_world import DIRECTED, SavingWorld
from sim.patch_check import CheckedPatch
from sim.seeds import seeds
from sim.world import play, simulate


@pytest.fixture
def no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_sender, "_PAUSE_S", PAUSE_S)


@pytest.mark.parametrize("seed", seeds(3, quick=0, in_ci=1))
def test_saved_files_are_those_of_their_calls_whatever_breaks(seed: int):
    counts = simulate(SavingWorld, seed, 10.0, CAUSES, calm_s=2.0).counts
    assert counts["versions"] > 0, counts


@pytest.mark.parametrize("name", DIRECTED)
@pytest.mark.long
def test_a_directed_history_passes(name: str, no_timer: None):
    play(SavingWorld, DIRECTED[name])


def steps_pass_the_entries_of_the_extension(patch: CheckedPatch) -> None:
    next_batch, sent = ChangeQueue.next_batch, []

    def a_step_first(self, steps_max):
        if not sent and self.native_steps > 5 and self.steps:
            sent.append([entry for entry in self.entries if entry.inodes][-1:])
            return sent, True
        return next_batch(self, steps_max)

    patch.setattr(ChangeQueue, "next_batch", a_step_first)


def a_directory_is_shown_without_the_files_of_the_extension(patch: CheckedPatch) -> None:
    patch.setattr(NativeCreates, "_buffered_in", lambda self, directory: (0, 0))


def later_steps_show_a_directory_without_committed_files(patch: CheckedPatch) -> None:
    remove_native = ChangeQueue.remove_native
    patch.setattr(ChangeQueue, "remove_native", lambda self, entries, added: remove_native(self, entries, {}))


def an_adopted_file_loses_its_later_versions(patch: CheckedPatch) -> None:
    adopt = FileChanges.adopt
    patch.setattr(
        FileChanges, "adopt", lambda self, directory, file, entries: adopt(self, directory, file, entries[:1])
    )


def a_recall_leaves_the_files_in_the_extension(patch: CheckedPatch) -> None:
    adopt = NativeFiles.adopt

    def adopt_no_directory(self, node, open_before_ns=0):
        if node not in self._granted:
            adopt(self, node, open_before_ns)

    patch.setattr(NativeFiles, "adopt", adopt_no_directory)


def the_leader_is_asked_about_files_of_the_extension(patch: CheckedPatch) -> None:
    patch.setattr(NativeCreates, "before_reading", lambda self, inos: None)


MISTAKES = {
    steps_pass_the_entries_of_the_extension: histories.a_step_follows_saved_files,
    a_directory_is_shown_without_the_files_of_the_extension: histories.a_step_follows_saved_files,
    later_steps_show_a_directory_without_committed_files: histories.a_step_stays_behind_a_batch_of_saved_files,
    an_adopted_file_loses_its_later_versions: histories.a_file_changes_while_its_batch_is_on_its_way,
    a_recall_leaves_the_files_in_the_extension: histories.another_mount_looks_for_a_saved_file,
    the_leader_is_asked_about_files_of_the_extension: histories.a_name_is_looked_up_at_the_leader,
}


@pytest.mark.long
@pytest.mark.parametrize("plant", MISTAKES, ids=lambda plant: plant.__name__)
def test_a_planted_mistake_is_found(plant, no_timer: None):
    with CheckedPatch() as patch:
        plant(patch)
        with pytest.raises(Broken):
            play(SavingWorld, MISTAKES[plant])
