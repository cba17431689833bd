"""The rules by which log entries of older releases are applied: the one table that knows them. Pure.

A node that was killed has entries in its journal that its store lacks, and may start again with a later release. Each
must get the result that its own release has given it, on this node or on others. So an operation asks
``context.rules`` wherever its result has changed. All rules hold in a cluster that serves clients, and no other code
asks: the leader raises an older cluster first (`mds/leader/upgrades.py`).

Each rule names the first cluster version that has it; the oldest ones name a format of entries
(`mds/ops/log_entry.py`), because clusters had no versions yet. Without a rule, its field of the request is ignored,
unless its comment says otherwise. No line may ever change.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cache
from typing import Any, Final

from shoalfs.base.limits import EXTENTS_PER_FILE_MAX
from shoalfs.mds.messages import Op
from shoalfs.mds.store.bounds import BOUNDS, UNBOUNDED, Bounds

FIRST_VERSION: Final = 5  # of every store and dump that names none
FIRST_VERSION_FORMAT: Final = 8  # of the last entries of that version; each later version has the next format


def _since(version: int = 0, *, entry_format: int = 0) -> Any:
    return field(default=True, metadata={"version": version, "format": entry_format})


@dataclass(frozen=True, slots=True)
class Rules:
    """The rules of one entry. The defaults are those of the entries that this release writes."""

    whiteouts: bool = _since(entry_format=6)  # in RENAME; else EINVAL
    write_times: bool = _since(entry_format=6)  # a commit names the mtime
    large_pools: bool = _since(entry_format=7)  # get their placement groups in steps; else all at once
    roster_room: bool = _since(entry_format=8)  # the roster has a size limit of its own
    recorded_operations: bool = _since(entry_format=8)  # a row `R` names its operation
    inline_extents: bool = _since(6)  # else they are refused
    seals: bool = _since(7)  # else `system.shoal.seal` is an unknown attribute
    listed_kinds: bool = _since(9)  # a row `E` has the file's type
    snapshot_repairs: bool = _since(10)  # else they are refused
    inline_replacement: bool = _since(10)  # a commit may replace all inline bytes
    directory_times: bool = _since(10)  # a create names the time of its directory
    commit_ctimes: bool = _since(11)  # a commit names the ctime
    promised_commits: bool = _since(12)  # a full quota or store accepts them
    refusal_ends_steps: bool = _since(12)  # else further creates follow a refused one
    credits: bool = _since(12)  # an overdraft covers one for each session since it began; else less, for open ones
    claim_times: bool = _since(13)  # a create names the time of its claim; DATE_DIRECTORY keeps the mtime
    late_steps: bool = _since(13)  # may be a day old, not a minute, and set no directory's times back
    create_sizes: bool = _since(13)  # a create names the file's size
    large_credits: bool = _since(14)  # an overdraft covers these, too
    chained_steps: bool = _since(14)  # steps may depend on those of an earlier command
    step_links: bool = _since(14)  # a full store takes STEP_LINKS_MAX names of any file; else two of a new one
    appended_extents: bool = _since(14)  # are linked without a search, which differs in a damaged file
    commits_trim: bool = _since(14)  # a commit removes cut-off extents before a quota refuses it
    dropped_ranges: bool = _since(14)  # RESERVE_CHUNKS drops a session's oldest ranges
    packed_merges: bool = _since(14)  # MERGE_EXTENTS takes extents that are not adjacent
    removed_bytes: bool = _since(14)  # REAP records the sizes of garbage; else a repair of their sum is refused
    new_readers: bool = _since(14)  # the change log marks permissions that add no reader
    user_limits: bool = _since(14)  # a limit may be for all jobs of a user; else it is refused
    ranges_trim: bool = _since(15)  # as ``commits_trim``, for ALLOCATE and CLONE_RANGE
    default_quotas: bool = _since(15)  # and quotas without a limit; else EINVAL
    removers: bool = _since(15)  # a row `Q` names who removed the file
    dump_times: bool = _since(15)  # SET_UPKEEP records the time of a dump
    cleartext: bool = _since(15)  # CHANGE_GRANTS stores the networks for it
    garbage_sizes: bool = _since(15)  # all garbage has its size
    partly_reaped: bool = _since(15)  # REAP marks a file that it has partly removed
    late_mtimes: bool = _since(15)  # a step that is older than its directory's ctime keeps that, and moves the mtime
    late_ctimes: bool = _since(15)  # a truncation names the ctime
    partial_mtimes: bool = _since(15)  # only the last part of a commit has its mtime
    removals: bool = _since(16)  # the trash has the removing process, rows `u`, and a microsecond for each entry
    strict_quotas: bool = _since(16)  # count open files in the trash and large attributes; bound no overdraft
    shown_times: bool = _since(16)  # creates and DATE_DIRECTORY store the ctime that they name; the log's time rises
    shared_garbage: bool = _since(16)  # a chunk records that a removed file outside of scratch directories had it
    packed_files: bool = _since(16)  # else the step NEW_FILES is refused
    unknown_operations: frozenset[int] = frozenset()
    unknown_steps: frozenset[int] = frozenset()


RULES: Final = Rules()

# The first cluster version with each operation, and with each operation as a step. Before, it is refused as unknown.
_OPERATIONS: Final = {
    7: (Op.SET_SCRATCH, Op.EVICT_FILE),
    8: (Op.PUT_FILE,),
    10: (
        Op.CREATE_SNAPSHOT,
        Op.CONFIRM_SNAPSHOT,
        Op.REMOVE_SNAPSHOT,
        Op.SWEEP_SNAPSHOT,
        Op.SET_SCHEDULE,
        Op.NOTE_BACKUP,
    ),
    12: (Op.NOTE_SILENCE, Op.DATE_DIRECTORY),
    13: (Op.SET_LIMIT, Op.SET_CHANGE_LOG, Op.TEND_CHANGE_LOG, Op.FINISH_WRITES),
    15: (Op.RESTORE_OWN,),
    16: (
        Op.REAP_MANY,
        Op.EXPECT_TARGET,
        Op.PURGE_OWN,
        Op.SET_SCRATCH_RULE,
        Op.SET_JOB_QUOTA,
        Op.COUNT_TIME,
        Op.WATCH_INODES,
        Op.EXPIRE_FILE,
    ),
}
_STEPS: Final = {6: (Op.LINK,), 11: (Op.SETXATTR, Op.COMMIT_INLINE), 12: (Op.COMMIT_EXTENTS,)}

WIDE_BOUNDS: Final = Bounds(4_096, EXTENTS_PER_FILE_MAX, 4_096)


def bounds_of(entry_format: int) -> Bounds:
    """Return how much one command of such an entry may do."""
    return BOUNDS if entry_format >= 17 else WIDE_BOUNDS if entry_format >= 2 else UNBOUNDED


@cache
def rules_of(cluster_version: int, entry_format: int = FIRST_VERSION_FORMAT) -> Rules:
    """Return the rules of an entry that is applied in a cluster of this version."""
    lacking: dict[str, Any] = {
        rule.name: False
        for rule in fields(Rules)
        if cluster_version < rule.metadata.get("version", 0) or entry_format < rule.metadata.get("format", 0)
    }
    operations, steps = _later(_OPERATIONS, cluster_version), _later(_STEPS, cluster_version)
    return Rules(**lacking, unknown_operations=operations, unknown_steps=steps)


def _later(table: Mapping[int, tuple[Op, ...]], cluster_version: int) -> frozenset[int]:
    return frozenset(int(op) for version, ops in table.items() if version > cluster_version for op in ops)
