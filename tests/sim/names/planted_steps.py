"""Mistakes that can be planted into the protocol of steps (docs/internals/leases.md): each takes one rule out, and a
history of directed_steps.py must find it."""

from collections.abc import Callable
from itertools import count
from typing import Any

from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.release_queue import ReleaseQueue
from shoalfs.fs.pending.cache_listener import CacheListener
from shoalfs.fs.pending.calls.unlink_run import UnlinkRun
from shoalfs.fs.pending.ownership.leased_view import LeasedView
from shoalfs.fs.pending.queue.batches import Batches
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.losses import Losses
from shoalfs.fs.pending.write_recalls import WriteRecalls
from shoalfs.mds import messages as m
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.ops.namespace import steps
from sim.leases.planted_leases import Patch, Plant
from sim.names import directed_steps as histories

MISTAKES: dict[str, tuple[Plant, histories.Script]] = {}


def found_by(script: histories.Script) -> Callable[[Plant], Plant]:
    def note(plant: Plant) -> Plant:
        MISTAKES[plant.__name__] = plant, script
        return plant

    return note


async def _nothing(*_: Any) -> None:
    return None


# --- the leader ------------------------------------------------------------------------------------------------------


@found_by(histories.a_look_into_a_new_directory)
def new_directories_are_born_without_their_leases(patch: Patch) -> None:
    patch.setattr(Coherence, "_lease_made", lambda self, session, reply: True)


@found_by(histories.a_file_that_another_mount_has_cached_is_removed)
def entries_are_leased_beside_those_who_cache_them(patch: Patch) -> None:
    patch.setattr(Coherence, "lease_free", lambda self, request: m.FreeLeased((*request.needed, *request.wanted)))


@found_by(histories.a_step_is_refused)
def a_late_step_removes_whatever_has_the_name(patch: Patch) -> None:
    patch.setattr(steps, "_expect", lambda txn, parent, name, ino: None)


@found_by(histories.a_step_is_refused)
def steps_are_applied_after_one_was_refused(patch: Patch) -> None:
    real = steps._try

    def try_(*arguments: Any) -> m.Outcome:
        outcome = real(*arguments)
        return m.Outcome(0) if outcome.code else outcome

    patch.setattr(steps, "_try", try_)


# --- the mount -------------------------------------------------------------------------------------------------------


@found_by(histories.a_recall_in_the_middle_of_a_list)
def a_recall_does_not_wait_for_steps(patch: Patch) -> None:
    async def commit_all_in(self: Any, ino: Any) -> bool:
        await self.commit_these(self._queue.files.made_in(ino))
        return True

    patch.setattr(Commits, "commit_all_in", commit_all_in)


@found_by(histories.a_file_that_another_mount_has_cached_is_removed)
def the_lease_of_the_directory_is_enough(patch: Patch) -> None:
    real = LeasedView.under_lease

    def under_lease(self: Any, ino: Any) -> Any:
        inode = self._cache.inode(ino)
        return inode if inode is not None and inode.is_file else real(self, ino)

    patch.setattr(LeasedView, "under_lease", under_lease)


@found_by(histories.a_file_that_another_mount_has_cached_is_removed)
def the_lease_of_the_directory_is_enough_for_a_run(patch: Patch) -> None:
    real = UnlinkRun.unlink
    patch.setattr(
        UnlinkRun,
        "unlink",
        lambda self, name, *rest, **named: (
            self._cache.writes.add(self._names[name]) or real(self, name, *rest, **named)
        ),
    )


@found_by(histories.a_file_that_another_mount_has_cached_is_linked)
def the_lease_of_the_directory_is_enough_for_a_link(patch: Patch) -> None:
    the_lease_of_the_directory_is_enough(patch)


@found_by(histories.a_linked_file_is_looked_at_by_its_number)
def a_link_does_not_count_as_a_change_of_its_file(patch: Patch) -> None:
    real = ChangeQueue.add
    patch.setattr(
        ChangeQueue,
        "add",
        lambda self, step, changed, *claimed: real(self, step, changed[int(step.op == m.Op.LINK) :], *claimed),
    )


@found_by(histories.a_look_at_a_file_that_is_a_step)
def a_file_does_not_count_as_a_change_of_its_directory(patch: Patch) -> None:
    real = ChangeQueue.add
    patch.setattr(
        ChangeQueue,
        "add",
        lambda self, step, changed, *claimed: real(
            self, step, changed[: 1 if step.op == m.Op.CREATE else None], *claimed
        ),
    )


@found_by(histories.a_removed_file_is_looked_at_by_its_number)
def a_recall_of_a_file_does_not_wait_for_steps(patch: Patch) -> None:
    real = ChangeQueue.last_step_on
    patch.setattr(ChangeQueue, "__contains__", lambda self, ino: ino in self._shown and self._shown[ino].is_dir)
    patch.setattr(ChangeQueue, "last_step_on", lambda self, inos: real(self, [ino for ino in inos if ino in self]))


@found_by(histories.a_lease_falls_idle_while_its_steps_are_on_their_way)
def a_release_overtakes_steps(patch: Patch) -> None:
    real = Commits._read_by
    patch.setattr(Commits, "_read_by", lambda self, what: () if isinstance(what, m.Release) else real(self, what))
    send_all = ReleaseQueue.send_all
    patch.setattr(ReleaseQueue, "send_all", lambda self, besides=(): send_all(self))


@found_by(histories.steps_between_closed_files)
def steps_overtake_closed_files(patch: Patch) -> None:
    def next_batch(self: Any, steps_max: int) -> Any:
        ready = [entry for entry in self.entries if entry.step is not None][:steps_max]
        return [ready] if ready else [], False

    patch.setattr(ChangeQueue, "next_batch", next_batch)


@found_by(histories.a_file_is_renamed_to_a_name_that_a_later_step_has_freed)
def a_new_file_is_renamed_at_its_place(patch: Patch) -> None:
    patch.setattr(ChangeQueue, "may_amend", lambda self, file: not file.is_ready)


@found_by(histories.a_file_gets_its_names_before_its_chunks_are_stored)
def steps_on_a_pending_file_do_not_wait_for_it(patch: Patch) -> None:
    steps_overtake_closed_files(patch)


@found_by(histories.a_call_goes_to_the_leader_after_a_step_elsewhere)
def calls_at_the_leader_overtake_steps(patch: Patch) -> None:
    patch.setattr(CacheListener, "_commit_earlier", _nothing)


@found_by(histories.a_sync_of_another_directory)
def fsync_does_not_wait_for_steps(patch: Patch) -> None:
    patch.setattr(Commits, "sync", _nothing)


@found_by(histories.the_reply_to_a_batch_is_lost)
def a_batch_is_repeated_under_a_new_number(patch: Patch) -> None:
    real, numbers = Batches.send, count(1)
    patch.setattr(Batches, "send", lambda self, _, batch, answered: real(self, next(numbers), batch, answered))


@found_by(histories.the_leader_changes_amid_steps)
def a_new_leader_is_not_told_of_steps(patch: Patch) -> None:
    patch.setattr(WriteRecalls, "kept", WriteRecalls._unwritten)


@found_by(histories.the_leader_changes_after_a_close_has_dropped_the_lease_of_a_step)
def a_new_leader_is_told_only_of_leases_that_the_mount_still_uses(patch: Patch) -> None:
    real = WriteRecalls.kept
    patch.setattr(WriteRecalls, "kept", lambda self: tuple(filter(self._cache.writes.__contains__, real(self))))


@found_by(histories.a_step_is_refused)
def what_was_refused_stays_cached(patch: Patch) -> None:
    def lost(self: Any, entries: Any, *_: Any) -> None:
        self.add({ino for entry in entries for ino in entry.inodes}, len(entries))

    patch.setattr(Losses, "lost", lost)
    patch.setattr(MetadataCache, "drop_everything", lambda self: None)  # the attempt by plain commands calls it, too


@found_by(histories.a_step_is_refused)
def only_handles_that_were_open_hear_of_a_loss(patch: Patch) -> None:
    real = Losses.add
    patch.setattr(Losses, "add", lambda self, inodes, changes: real(self, (), changes))


@found_by(histories.the_session_is_lost_amid_steps)
def only_what_was_concerned_hears_of_a_loss(patch: Patch) -> None:
    patch.setattr(Losses, "check_since", lambda self, count: None)
