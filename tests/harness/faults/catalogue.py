"""Every fault that has lost or damaged data since 0.6.0, and the test that would find it again.

A random test has to find each without a case written for it. For the model test, a patch replaces text in its copy of
the package. CI runs the seeds below without the patches, and the release check with them
(`tests/mount/test_mount_model.py`). `tests/sim/test_patches.py` checks that all of this still fits the code.

When the model test's calls change, so does what a seed finds. To look for another one:

    python -m tests.long_runs shrunken --first 0 --rounds 12 --plant NAME

The same holds for the crowd, with `crowd` in the place of `shrunken`.
"""

from dataclasses import dataclass
from pathlib import Path

SEEDS = {5: 2, 10: 5, 21: 10, 40: 6, 41: 6, 42: 2, 45: 6, 49: 4, 1772: 1}
"""Each with as many rounds as it needs to find its faults."""


@dataclass(frozen=True)
class Fault:
    """``verdict``: a pattern for what the checker says. ``edits``: each is a file, a text that it has once, and what
    replaces that."""

    seed: int
    verdict: str
    edits: tuple[tuple[str, str, str], ...]

    def patched(self, package: Path) -> dict[Path, str]:
        texts: dict[Path, str] = {}
        for name, old, new in self.edits:
            text = texts.get(path := package / name) or path.read_text()
            if text.count(old) != 1:
                raise LookupError(f"{name} has {text.count(old)} places like {old!r}: update {__file__}")
            texts[path] = text.replace(old, new)
        return texts

    def plant(self, package: Path) -> None:
        for path, text in self.patched(package).items():
            path.write_text(text)


def _fault(seed: int, verdict: str, *edits: tuple[str, str, str]) -> Fault:
    return Fault(seed, verdict, edits)


_CONTENT = r"\('(read|look|stat|status|end|copy)', "
_ABANDONED = "fs/fuse/abandoned_calls.py"
_PROGRESS = "mds/messages/progress.py"

FAULTS = {
    # Fixed in 0.9.0
    "an_append_after_a_truncation_loses_its_first_bytes": _fault(
        49,
        _CONTENT,
        (_PROGRESS, "if request.append:  #", "if False:  #"),
    ),
    "the_rest_of_a_divided_commit_is_never_sent": _fault(
        21,
        _CONTENT,
        (
            _PROGRESS,
            "if self.is_done:\n            return Committed",
            "if self.is_done or hasattr(request, 'extents'):\n            return Committed",
        ),
    ),
    "the_rest_of_a_divided_hole_is_never_sent": _fault(
        21,
        _CONTENT,
        (
            _PROGRESS,
            "if self.is_done:\n            return Committed",
            "if self.is_done or hasattr(request, 'mode'):\n            return Committed",
        ),
    ),
    "fsync_misses_the_writes_of_other_mounts": _fault(
        5,
        _CONTENT,
        (
            "fs/vfs/open_files.py",
            "self._pending.make_step(handle.file)",
            "dirty = handle.file.is_dirty; self._pending.make_step(handle.file)",
        ),
        ("fs/vfs/open_files.py", "if not self._pending.is_leased(handle.file.ino):", "if not dirty:"),
    ),
    "stat_shows_the_old_mode_after_a_compaction": _fault(
        1772,
        r"\('(stat|status|look)', ",
        ("fs/vfs/attributes.py", "newest = inode if inode.version >=", "newest = inode if True or inode.version >="),
        ("fs/vfs/attributes.py", "elif inode.ino in self._pending.stepped:", "elif False:"),
    ),
    "a_clone_counts_what_a_truncation_has_cut_off": _fault(
        21, "'copy'.*quota exceeded", ("mds/ops/data/clone_range.py", "context.rules.ranges_trim", "False")
    ),
    "fallocate_counts_what_a_truncation_has_cut_off": _fault(
        21, "'allocate'.*quota exceeded", ("mds/ops/data/allocate.py", "context.rules.ranges_trim", "False")
    ),
    # Fixed in 0.8.0
    "the_extension_uses_inode_numbers_that_have_ended": _fault(
        45,
        # from whichever call meets the loss
        "not reserved for this session|Input/output error|Stale file handle|No such file or directory, not",
        ("fs/pending/queue/commits.py", "self._retire_numbers(first)", "pass"),
    ),
    "a_new_file_that_ends_in_a_hole_is_empty_after_a_rename": _fault(
        10,
        _CONTENT,
        ("fs/pending/queue/file_record.py", "return self.is_promised and not self.has_more", "return self.is_promised"),
        ("fs/pending/queue/change_queue.py", "if inode.data_version > shown.data_version and", "if False and"),
    ),
    "close_drops_the_writes_of_a_file_without_a_name": _fault(
        21,
        _CONTENT,
        (
            "fs/pending/closing/close_commits.py",
            "await file.commit_closed(content)",
            "file.committed_inode.nlink and await file.commit_closed(content)",
        ),
        (
            "fs/pending/closing/closing.py",
            "await self._commit(file, durable=False)",
            "file.committed_inode.nlink and await self._commit(file, durable=False)",
        ),
        (
            "fs/pending/closing/closing.py",
            "await self._commit(file, durable=self._settings.durable_close)",
            "file.committed_inode.nlink and await self._commit(file, durable=self._settings.durable_close)",
        ),
        ("fs/pending/closing/late_closes.py", "if file.is_dirty:", "if file.is_dirty and file.committed_inode.nlink:"),
    ),
    "a_late_commit_changes_a_ctime_that_was_shown": _fault(
        41, "ctime has moved", ("fs/pending/queue/kept_times.py", "changed_ns=ctime_ns", "changed_ns=None")
    ),
    "a_late_commit_removes_a_file_capability": _fault(
        41, "'take_capability'", ("fs/vfs/xattrs.py", "if name in _AFTER_WRITES:", "if False:")
    ),
    "an_open_fails_if_the_extents_cannot_be_known": _fault(
        42, "'open'.*Input/output error", ("fs/vfs/open_files.py", "with suppress(LayoutConflict):", "with suppress():")
    ),
    # Fixed in 0.7.0
    "a_marker_passes_the_stores_of_a_mapping": _fault(
        41,
        _CONTENT,
        ("fs/vfs/file_writes.py", "late.add(file)  #", "pass  #"),
        ("fs/vfs/file_writes.py", "late.add(file)\n", "pass\n"),
    ),
    "a_read_replaces_an_access_time_that_was_set_later": _fault(
        41,
        "atime has moved",
        ("fs/vfs/access_times.py", 'all earlier reads."""\n        self.opened_natively()', 'all earlier reads."""'),
        ("fs/vfs/parts.py", "self._access_times.opened_natively()", "pass"),
    ),
    "a_kill_during_a_takeover_loses_the_queue": _fault(
        40,
        r"\('",
        ("fs/handover/succession.py", "with self._records.together():  # the queue", "if True:  # the queue"),
    ),
}
"""What the model test finds."""

SIMULATED = {
    # Fixed in 0.9.0
    "a paused job loses its writes for another's space": "test_space_sim: silent_sessions_end_for_a_writer",
    "a failed fallocate empties the trash": "test_space_sim: an_allocation_counts_as_a_writer",
    "a writer's need breaks the newest dump": "test_space_sim: protected_garbage_goes_with_all_other",
    "a dump that was made by hand keeps no chunks": "test_space_sim: a_dump_by_hand_keeps_nothing",
    "the way back from an upgrade gives EIO": "test_space_sim: an_upgrade_forgets_the_dump_before_it",
    "mapped writers undo each other's synced stores": "test_mapped_sim: a_recall_passes_pages_that_wait_for_room",
    "the same on older kernels": "test_mapped_sim: records_go_while_a_write_waits_in_the_kernel",
    "a takeover lets a marker pass a close": "test_takeovers_sim: a_close_that_is_committed_in_part_leaves_the_queue",
    "the same before the handle is released": "test_takeovers_sim: a_close_is_recorded_only_with_the_next_call",
    "a takeover skips an append": "test_takeovers_sim: an_append_that_was_put_off_counts_as_done",
    # Fixed in 0.8.0
    "a failover loses open files": "test_absence_sim: a_new_leader_learns_only_of_the_first_open_files",
    # Fixed in 0.7.0
    "a job overwrites its successor's files": "test_absence_sim: a_lost_lock_fences_no_writer",
    "two mounts hold one exclusive lock": "test_absence_sim: a_mount_decides_about_locks_after_its_lease",
    "a job resumes from an older checkpoint": "test_absence_sim: a_directory_keeps_the_time_at_which_sharing_ended",
    "a mount that is cut off loses a file": "test_absence_sim: files_that_a_silent_mount_has_cached_count_as_closed",
    "a takeover loses an open file that is being removed": (
        "test_takeovers_sim: an_open_file_is_reported_only_after_its_removal"
    ),
    "a takeover drops stores to a mapped file that has grown": (
        "test_takeovers_sim: stores_end_at_the_size_of_the_open"
    ),
}
"""What simulations find: the test module and its patch. The module has the seeds, and CI runs them."""

GUARDED = {
    # Fixed in 0.10.0
    "a restore brings back stale journals; no random test restores through the command": (
        "access/test_trash_users.py::test_restore_undoes_the_last_removal_alone"
    ),
    "a restore leaves out hard links; likewise": (
        "access/test_trash_users.py::test_every_hard_link_comes_back_or_is_named"
    ),
    "one user's checkpoints purge another's trash; the histories of space have one user": (
        "unit/mds/redundancy/test_trash_reclaim.py::test_user_with_most_in_the_trash_loses_first"
    ),
    # Fixed in 0.9.0
    "a truncated file cannot move into a quota; an error, and no loss": (
        "unit/fs/vfs/test_replies_in_part.py::test_a_truncated_file_moves_into_a_quota_that_it_fits"
    ),
    # Fixed in 0.8.0
    "a log that is closed all the time is committed late; only a clock shows that": (
        "unit/fs/pending/test_nothing_is_dropped.py::test_a_log_that_is_closed_all_the_time_is_committed"
    ),
    "a refused step is dropped; it takes another bug to refuse one": (
        "unit/fs/pending/test_plain_commits.py::test_each_kind_of_step_arrives_although_it_is_refused"
    ),
    "restricted clients miss uncommitted steps; random tests have no grants": (
        "mount/test_grants.py::test_renamed_way_to_a_grant_is_seen_at_once"
    ),
    "a container loses its volumes; it takes a mount inside the mount": (
        "mount/test_mount_expiring_names.py::test_container_keeps_its_volume_through_recalls_and_a_takeover"
    ),
    # Fixed in 0.7.0
    "`shoal down` loses closed files and exits with 0; it is a command's result": (
        "mount/test_mount_ways_out.py::test_commands_refuse_until_changes_are_committed"
    ),
    "an append lands twice; it takes a debugger": (
        "mount/test_mount_watched_threads.py::test_an_append_lands_once_if_a_debugger_discards_its_signal"
    ),
}
"""What no random test reaches, each with the reason, and the test that was written for it."""

CROWD_SEEDS = {203: 6, 396: 6}
"""Those of the crowd that CI runs, with their rounds. The first has a holder, and patient mounts."""

_OTHER_NAMES = "Names: |Rival: |are lost"  # by whichever meets it first
_MOVED = "fs/fuse/moved_inodes.py"

CROWD_FAULTS = {
    # Fixed in 0.10.0
    "a_killed_worker_takes_the_stores_of_its_parent": _fault(
        396,
        "Mapped: ",
        (_ABANDONED, "0 if _is_pages(name, request) else request.pid", "request.pid"),
        (_ABANDONED, "_bytes_of(request) if _is_pages(name, request) else None", "None"),
    ),
    "a_failed_direct_write_truncates_the_file": _fault(
        396, "Refused: ", ("fs/fuse/handlers.py", "kept = None if fh is None else", "kept = None if True else")
    ),
    "a_refused_write_shows_in_a_mapping": _fault(
        396,
        "Refused: .*was refused: wrong bytes",
        (_ABANDONED, "await self._refused.drop_bytes(number, offset_bytes, data)", "pass"),
    ),
    "closed_files_die_with_the_process_of_their_mount": _fault(
        203, _OTHER_NAMES, ("fs/fuse/mount.py", "return self.is_held or not (", "return self.is_held or False and (")
    ),
    "a_lone_close_returns_before_its_commit": _fault(
        396, _OTHER_NAMES, ("fs/fuse/bursts.py", "WAITING_CALLS: Final = 4", "WAITING_CALLS: Final = 0")
    ),
    "several_mounts_win_one_rename": _fault(
        396,
        "Rival: .* winners",
        (_MOVED, "await self._may_be_renaming(", "False and await self._may_be_renaming("),
    ),
    "a_moved_directory_gives_estale": _fault(
        396,
        "Names: .*Stale file handle",
        (  # renames keep their decoys, or rivals would find another fault first
            _MOVED,
            "for _ in range(_ATTEMPTS):",
            "if stat.S_ISDIR(reply.st_mode) and call is Call.OTHER: return reply\n        for _ in range(_ATTEMPTS):",
        ),
    ),
    "a_removed_directory_gives_estale": _fault(
        396,
        "Names: .*removed directory.*Stale file handle",
        ("fs/fuse/removed_directories.py", "if is_shown(node) or (last", "if True or (last"),
    ),
    "a_replaced_file_gives_estale": _fault(
        203,
        "Latecomer: .*ESTALE twice",
        (
            "mds/leases/session_table.py",
            "if session in self._live and session not in self.silent:\n            self.late",
            "if False:\n            self.late",
        ),
    ),
    # In no release: mistakes in the protocol of claims, which the other random tests miss
    "the_recall_of_a_directory_skips_steps_under_claims": _fault(
        203, _OTHER_NAMES, ("fs/pending/queue/commits.py", "self._queue.last_claimed(ino))", "0)")
    ),
    "a_name_that_another_mount_caches_is_claimed": _fault(
        203,
        _OTHER_NAMES,
        ("mds/leader/write_leases.py", "return {*single, *table.name_holders(txn, name)} <= {session}", "return True"),
    ),
    "a_successor_forgets_the_claims_of_its_steps": _fault(
        203, _OTHER_NAMES, ("fs/pending/changes.py", "add(*entry, claimed_by(*entry))", "add(*entry, [])")
    ),
}
"""What the crowd finds (`tests/mount/test_mount_crowd.py`). The first shows from Linux 7.3 on."""

GUEST_SEED = 837
"""Its first rounds have mappings, quotas, rivals, a killed server, and a takeover where the kernel allows one."""

KERNEL_FAULTS = {
    # Fixed in 0.10.0
    "a_write_behind_a_mapping_is_stored_as_zeros": _fault(
        GUEST_SEED,
        "Mapped: .*wrong bytes",
        ("fs/fuse/kernel_cache.py", "self.clears_tails = not", "self.clears_tails = False and"),
    ),
}
"""What it finds on a stock kernel from 6.17 on, which the release check boots."""
