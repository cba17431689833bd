"""Every fault that has lost or damaged data since 0.6.0, and the test that would find it again.

A random test has to find each without a case written for it. On real mounts a fault is planted at named failpoints
(`failpoints.py`). CI runs most seeds below without the faults. The release check runs all, without and with them
(`tests/mount/test_mount_model.py`). `tests/sim/test_patches.py` checks that all of this still fits the code.

When the model test's calls change, so does what a seed finds. To look for another one:

    python -m tests.long_runs shrunken --first 0 --rounds 12 --plant NAME

The same holds for the crowd, with `crowd` in the place of `shrunken`.
"""

import copy
import stat
from dataclasses import dataclass
from pathlib import Path

from harness.faults.failpoints import Action, Give, Return, Skip

SEEDS = {5: 2, 10: 5, 21: 10, 40: 6, 41: 6, 42: 2, 45: 6, 49: 4, 1772: 1}
"""Each with as many rounds as it needs to find its faults."""
RELEASE_SEEDS = {5, 49, 1772}
"""Those that only the release check runs. Each finds one fault, on a cluster like that of another seed."""
SEED_ROUTES = {10: "fast", 40: "fast", 42: "plain", 45: "fast", 203: "fast"}
"""CI's route for a seed, also of the crowd (`../routes/choice.py`). The others go by pace, as do planted faults."""


_AT_START = """\
import importlib.machinery, os, runpy, sys
sys.path.append({tests!r})
from harness.faults import catalogue, failpoints
failpoints.activate("shoalfs", catalogue.ON_MOUNTS[{name!r}].actions)
others = [path for path in sys.path if path != os.path.dirname(__file__)]
if hidden := importlib.machinery.PathFinder.find_spec("sitecustomize", others):
    runpy.run_path(hidden.origin)
"""


@dataclass(frozen=True)
class Fault:
    """``verdict``: a pattern for what the checker says. ``actions``: by failpoint."""

    seed: int
    verdict: str
    actions: dict[str, Action]


def _fault(seed: int, verdict: str, **actions: Action) -> Fault:
    return Fault(seed, verdict, actions)


def plant(name: str, release: Path) -> None:
    """All processes that have ``release`` on their PYTHONPATH get the fault of this name."""
    (release / "sitecustomize.py").write_text(_AT_START.format(tests=str(Path(__file__).parents[2]), name=name))


_CONTENT = r"\('(read|look|stat|status|end|copy)', "
_was_dirty: dict[int, bool] = {}  # at the beginning of its last fsync, by handle

FAULTS = {
    # Fixed in 0.9.0
    "an_append_after_a_truncation_loses_its_first_bytes": _fault(49, _CONTENT, divide_append=Skip()),
    "the_rest_of_a_divided_commit_is_never_sent": _fault(
        21, _CONTENT, request_is_done=Give(True, when=lambda request: hasattr(request, "extents"))
    ),
    "the_rest_of_a_divided_hole_is_never_sent": _fault(
        21, _CONTENT, request_is_done=Give(True, when=lambda request: hasattr(request, "mode"))
    ),
    "fsync_misses_the_writes_of_other_mounts": _fault(
        5,
        _CONTENT,
        fsync_begins=Skip(when=lambda handle: _was_dirty.update({id(handle): handle.file.is_dirty})),  # it only looks
        fsync_other_writers=Give(lambda handle: not _was_dirty[id(handle)]),
    ),
    "stat_shows_the_old_mode_after_a_compaction": _fault(
        1772, r"\('(stat|status|look)', ", newest_inode=Give(lambda inode: inode), steps_overtake_reply=Skip()
    ),
    "a_clone_counts_what_a_truncation_has_cut_off": _fault(
        21, "'copy'.*quota exceeded", clone_stays_refused=Give(True)
    ),
    "fallocate_counts_what_a_truncation_has_cut_off": _fault(
        21, "'allocate'.*quota exceeded", allocate_trims=Give(False)
    ),
    # Fixed in 0.8.0
    "the_extension_uses_inode_numbers_that_have_ended": _fault(
        45,
        # from whichever call meets the loss
        "not reserved for this session|Input/output error|Stale file handle|No such file or directory, not",
        retire_inode_numbers=Skip(),
    ),
    "a_new_file_that_ends_in_a_hole_is_empty_after_a_rename": _fault(
        10, _CONTENT, file_takes_steps=Give(lambda self: self.is_promised), filled_before_steps=Skip()
    ),
    "close_drops_the_writes_of_a_file_without_a_name": _fault(
        21, _CONTENT, commit_at_close=Skip(when=lambda file: not file.committed_inode.nlink)
    ),
    "a_late_commit_changes_a_ctime_that_was_shown": _fault(
        41,
        "ctime has moved",
        commit_keeps_times=Give(lambda request, mtime_ns: copy.replace(request, written_ns=mtime_ns, changed_ns=None)),
    ),
    "a_late_commit_removes_a_file_capability": _fault(41, "'take_capability'", commit_before_xattr=Skip()),
    "an_open_fails_if_the_extents_cannot_be_known": _fault(
        42, "'open'.*Input/output error", open_without_extents=Skip()
    ),
    # Fixed in 0.7.0
    "a_marker_passes_the_stores_of_a_mapping": _fault(41, _CONTENT, order_mapped_stores=Skip()),
    "a_read_replaces_an_access_time_that_was_set_later": _fault(41, "atime has moved", take_native_reads=Skip()),
    "a_kill_during_a_takeover_loses_the_queue": _fault(40, r"\('", restore_queue_atomically=Skip()),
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
"""Those of the crowd that CI runs, with their rounds. The first has takeovers, and patient mounts."""

_OTHER_NAMES = "Names: |Rival: |are lost"  # by whichever meets it first

CROWD_FAULTS = {
    # Fixed in 0.10.0
    "a_killed_worker_takes_the_stores_of_its_parent": _fault(
        396, "Mapped: ", caller_of_pages=Give(lambda request: request.pid), abandoned_pages=Give(None)
    ),
    "a_failed_direct_write_truncates_the_file": _fault(396, "Refused: ", ignore_rollback=Give(None)),
    "a_refused_write_shows_in_a_mapping": _fault(396, "Refused: .*was refused: wrong bytes", drop_refused_bytes=Skip()),
    "closed_files_die_with_the_process_of_their_mount": _fault(203, _OTHER_NAMES, successor_inherits_queue=Skip()),
    "a_lone_close_returns_before_its_commit": _fault(396, _OTHER_NAMES, calls_before_burst=Give(0)),
    "several_mounts_win_one_rename": _fault(396, "Rival: .* winners", decoy_for_rename=Skip()),
    "a_moved_directory_gives_estale": _fault(
        396,
        "Names: .*Stale file handle",
        # Renames keep their decoys, or rivals would find another fault first.
        drop_former_names=Return(
            lambda reply: reply,
            when=lambda reply, call: stat.S_ISDIR(reply.st_mode) and call is not None and call is type(call).OTHER,
        ),
    ),
    "a_removed_directory_gives_estale": _fault(
        396, "Names: .*removed directory.*Stale file handle", no_removed_directory=Give(True)
    ),
    "a_replaced_file_gives_estale": _fault(203, "Latecomer: .*ESTALE twice", note_late_session=Skip()),
    # In no release: mistakes in the protocol of claims, which the other random tests miss
    "the_recall_of_a_directory_skips_steps_under_claims": _fault(203, _OTHER_NAMES, recall_waits_for_claims=Give(0)),
    "a_name_that_another_mount_caches_is_claimed": _fault(203, _OTHER_NAMES, name_is_uncached=Give(True)),
    "a_successor_forgets_the_claims_of_its_steps": _fault(203, _OTHER_NAMES, inherited_claims=Give(())),
}
"""What the crowd finds (`tests/mount/test_mount_crowd.py`). The first shows from Linux 7.3 on."""

GUEST_SEED = 837
"""Its first rounds have mappings, quotas, rivals, a killed server, and a takeover where the kernel allows one."""

KERNEL_FAULTS = {
    # Fixed in 0.10.0
    "a_write_behind_a_mapping_is_stored_as_zeros": _fault(
        GUEST_SEED, "Mapped: .*wrong bytes", kernel_clears_tails=Give(False)
    ),
}
"""What it finds on a stock kernel from 6.17 on, which the release check boots."""

_OTHER_FILES = "other files|Input/output error|No such file|Stale file handle"

JOURNAL_FAULTS = {
    # In no release
    "a_checkpoint_leaves_out_the_files_of_the_extension": _fault(0, _OTHER_FILES, checkpoint_native_files=Give(b"")),
    "adopted_files_stay_in_the_journal": _fault(0, _OTHER_FILES, end_native_files=Skip()),
    "a_successor_drops_later_versions": _fault(0, _OTHER_FILES, inherit_versions=Skip()),
    "a_successor_gives_files_new_places": _fault(0, _OTHER_FILES, inherit_place=Give(lambda numbers: next(numbers))),
}
"""What random saving finds when its server is killed (`tests/mount/test_mount_journal.py`)."""

ON_MOUNTS = FAULTS | CROWD_FAULTS | KERNEL_FAULTS | JOURNAL_FAULTS
