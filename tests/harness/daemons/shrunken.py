"""A copy of the package with tiny limits, so that a hundred calls cross what takes millions with the shipped ones.

The constants are replaced in the copy's source. So the product has no switch for this, and all that is derived from a
constant follows it, in every process."""

import fcntl
import random
import re
import runpy
import shutil
from pathlib import Path

import shoalfs

SHRUNKEN_SHARES = (0.15, 0.4, 0.7)  # of the limits: a tiny one may keep calls from ever reaching another
PYTHON_LIMITS = {
    "base/limits.py": {
        "INODE_RANGE_MAX": (2, 4, 8),
        "CREATE_EXTENTS_MAX": (1, 2, 4),
        "UNITS_EXTENTS_MAX": (2, 4),
        "EXTENTS_CACHED_MAX": (2, 8),
        "STEP_ITEMS_MAX": (2, 8),
        "ENTRY_ITEMS_MAX": (8, 16),
        "CLONE_EXTENTS_MAX": (2, 4),
        "NEW_FILES_MAX": (3, 16),
        "NEW_FILE_MS": (20, 200),
        "CLOSE_MS": (2, 100),
        "CLOSED_BYTES_MAX": (25_000, 120_000),
        "LEASES_PER_SESSION_MAX": (16, 64),
        "LEASED_ENTRIES_MAX": (4, 16),
        "RECALLED_ENTRIES_MAX": (2, 8),
        "RANGES_PER_SESSION_MAX": (2, 8),
        "CONTENDED_CHANGES_MAX": (2, 8),
        "CONTENDED_READS_MAX": (2, 16),
        "INLINE_BYTES_DEFAULT": (100, 4_000),
        "CHUNK_BYTES_DEFAULT": (65_536,),
        "QUOTA_CREDIT_BYTES": (50_000, 2_000_000),
    },
    "fs/data/appends.py": {"APPENDED_BYTES_MAX": (1_000, 40_000)},
    "fs/data/extent_fetcher.py": {"_PAGE_EXTENTS": (2, 8)},
    "fs/data/file_table.py": {"FILES_KEPT_MAX": (2, 8), "INLINE_KEPT_BYTES_MAX": (10_000,)},
    "fs/data/account_credits.py": {"_CREDIT_S": (0.005, 0.1)},
    "fs/data/writeback.py": {"WRITE_BACK_MS": (40, 400)},
    "fs/meta/changing_files.py": {"_RANGES_MAX": (1, 2)},
    "fs/meta/kept_names.py": {"_NAMED_MAX": (2, 8), "_LISTED_MAX": (2,)},
    "fs/meta/lease_table.py": {"NAMES_MAX": (8, 32), "INODES_MAX": (64,), "DOUBTFUL_MAX": (1, 4)},
    "fs/meta/page_versions.py": {"_ENTRIES_MAX": (2, 8)},
    "fs/meta/release_queue.py": {"_BATCH_MAX": (1, 3), "_DELAY_S": (0.002, 0.3)},
    "fs/pending/queue/change_queue.py": {
        "STEPS_MAX": (4, 16),
        "FILE_STEPS_MAX": (8, 16),
        "FILE_STEPS_BYTES_MAX": (20_000,),
    },
    "fs/pending/closing/closed_files.py": {
        "CLOSED_FILES_MAX": (2, 8),
        "CLOSED_WAITING_BYTES_MAX": (50_000, 300_000),
        "_GROUP_FILES": (1, 3),
        "_CLOSES_MAX": (1, 2),
    },
    "fs/pending/ownership/directory_leases.py": {
        "DIRECTORIES_WRITTEN_MAX": (2, 4),
        "_IDLE_S": (0.02, 0.2),
        "_LOOK_S": (0.02,),
    },
    "fs/pending/ownership/entry_leases.py": {"_HELD_S": (0.02, 0.2), "_LOOK_S": (0.02,)},
    "fs/pending/ownership/sibling_leases.py": {"REQUESTED_MIN": (1, 2)},
    "fs/pending/queue/step_effects.py": {"_XATTR_FILES_MAX": (1, 3)},
    "fs/pending/calls/native_creates.py": {"_NUMBERS": (2, 6), "_NUMBERS_LEFT": (1,), "_ENTRIES_MAX": (4, 16)},
    "fs/pending/queue/queue_sender.py": {"STEPS_MS": (2, 300)},
    "fs/vfs/access_times.py": {"ASK_S": (0.05,), "SEND_S": (0.02,)},
    "fs/vfs/write_gathering.py": {"GATHERING_S": (0.005, 0.05)},
    "mds/client/report_parts.py": {"PART_INODES_MAX": (1, 4)},
    "mds/client/session.py": {"_RANGE": (1, 4)},
    "mds/leases/sharing.py": {"SHARED_MAX": (2, 4), "PAUSE_MS": (100, 500)},
    "mds/messages/operations.py": {"STEPS_TOGETHER_MAX": (2, 8)},
}
GROWTH_LIMITS = {  # chunks grow only with all of them
    "base/limits.py": {"CHUNK_BYTES_DEFAULT": (65_536,)},
    "fs/chunks/chunk_sizes.py": {"CHUNKS_PER_SIZE": (1,), "GROWTH_MAX": (2, 8)},
    "fs/data/chunk_growth.py": {"FAST_BYTES_PER_S": (0,), "_ROUND_S": (10, 1_000)},
}
COMMAND_LIMITS = {  # the leader divides commits, holes, clones and truncations
    "base/limits.py": {
        "COMMAND_ITEMS_MAX": (4, 8, 16),
        "STEP_ITEMS_MAX": (2, 4),
        "MERGED_EXTENTS_MAX": (4,),
        "CREATE_EXTENTS_MAX": (1, 2, 4),
    },
}
COMPACTION_LIMITS = {  # a small file is compacted within a short pause
    "mds/space/candidates.py": {"REST_MS": (30, 300, 300), "_LOOK_MS": (10,), "_BUSY_PIECES_MIN": (16, 256)},
    "mds/space/compaction.py": {"_PAGE_REST_S": (0,), "YIELD_FACTOR": (0,)},
    "mds/space/file_layout.py": {"GAIN_BYTES_MIN": (1_000,), "DENSE_EXTENTS": (8, 128)},
    "mds/space/service.py": {"_REST_S": (0.02,)},
}
NEVER_S = (3_600.0,)
PATIENT_LIMITS = {  # no timer commits anything, so a busy machine has the same long queues as an idle one
    "fs/data/writeback.py": {"_PERIOD_S": NEVER_S},
    "fs/pending/closing/closed_files.py": {"_PAUSE_S": NEVER_S},
    "fs/pending/ownership/directory_leases.py": {"_WITHIN_S": NEVER_S, "_IDLE_S": NEVER_S},
    "fs/pending/queue/queue_sender.py": {"_PAUSE_S": NEVER_S, "_OPEN_S": NEVER_S},
}
GROUPS = {  # limits that are shrunk together, each with the share of the seeds that do so
    "growth": (0.25, GROWTH_LIMITS),
    "commands": (0.6, COMMAND_LIMITS),
    "compaction": (0.4, COMPACTION_LIMITS),
    "patient": (0.4, PATIENT_LIMITS),
}
C_LIMITS = {
    "fs/native/cache/invalidate.c": {"LOCKED_MAX": (1, 4)},
    "fs/native/cache/records.h": {"OFFERED_MAX": (4, 16)},
    "fs/native/create/granted.c": {"GRANTED_NAMES_MAX": (8, 32)},
    "fs/native/create/blocks.h": {
        "BUFFERED_FILES_MAX": (4, 8),
        "BUFFERED_BYTES_MAX": (8_192, 65_536),
        "BUFFERED_BYTES_ALL_MAX": (262_144,),
    },
    "fs/native/create/buffered_requests.c": {"SMALL_FILES_MIN": (1, 3)},
    "fs/engine/contents.h": {"RANGES_MAX": (2, 4)},
    "fs/native/write/state.h": {"GATHERED_RUNS_MAX": (2, 4)},
}
SEEDS_PER_EXTENSION = 50  # share their C limits, because compiling takes longer than their calls


def _replace(path: Path, pattern: str, value: object) -> None:
    """Put ``value`` in the place of what follows the pattern's first group."""
    text, count = re.subn(pattern, rf"\g<1>{value}", path.read_text(), flags=re.MULTILINE)
    if count != 1:
        raise LookupError(f"{path} has {count} places like {pattern}: update {__file__}")
    path.write_text(text)


def _shrink(package: Path, limits: dict, definition: str, seed: int, share: float = 0) -> list[str]:
    """Each limit is drawn by itself, so that a seed keeps its meaning when the list grows."""
    chosen, share = [], share or random.Random(seed).choice(SHRUNKEN_SHARES)
    for module, constants in limits.items():
        for name, values in constants.items():
            chance = random.Random(f"{seed} {module} {name}")
            is_chosen, value = chance.random() < share, chance.choice(values)
            _replace(package / module, definition.format(name), value if is_chosen else r"\g<2>")
            chosen += [f"{Path(module).stem}.{name}={value}"] * is_chosen
    return chosen


def install(directory: Path, seed: int, extensions: Path, version: int, groups: tuple[str, ...]) -> list[str]:
    """Make ``directory`` a ``release`` for commands. ``extensions``: where compiled ones are kept for other seeds.
    ``version``: of new clusters. Returns the limits that the seed has drawn."""
    package = shutil.copytree(Path(shoalfs.__file__).parent, directory / "shoalfs")
    chosen = _shrink(package, PYTHON_LIMITS, definition := r"^({}(?:: Final)? = )(\(\n.*\n\)|.*)", seed)
    for name in groups:
        chosen += _shrink(package, GROUPS[name][1], definition, seed, share=1)
    chosen += _shrink(package, C_LIMITS, r"^(#define {} )(.*)", group := seed // SEEDS_PER_EXTENSION)
    _replace(package / "mds/model/store_format.py", r"(Format\(cluster_id, FORMAT_VERSION, )NEWEST_VERSION", version)
    (compiled := extensions / str(group)).mkdir(exist_ok=True)
    with open(extensions / f"{group}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(compiled.iterdir()):
            runpy.run_path(str(package / "transport/native/compile.py"))["MOUNT"].compile(compiled, ("-O0", "-fno-lto"))
    shutil.copy(*compiled.iterdir(), package / "fs/native")
    return chosen
