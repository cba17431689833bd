"""The versions of the protocol that this release speaks, and the features that each has brought. Pure.

One number serves twice. A *connection* uses the newest version that both of its ends speak. A *cluster* has a version
in its metadata, which says what may be logged and stored; only `shoal cluster upgrade finish` raises it. Until then a
new release writes nothing that the one before it cannot read. docs/contributing.md says how to add a feature.

A peer must speak OLDEST_VERSION, but the stores, dumps and logs of every release are read. So the branches for old
entries of the log stay for ever, because an entry must always apply with the same result: ``is_bounded``,
``has_v6_rules``, ``has_large_pools`` and ``has_grants`` of `mds/ops/log_entry.py`.
"""

from typing import Final, NamedTuple


class Feature(NamedTuple):
    """Something that programs from ``version`` on understand, and older ones do not."""

    name: str
    version: int

    def is_in(self, version: int) -> bool:
        """Whether a connection or a cluster of this version may use it."""
        return version >= self.version


FIRST_VERSION: Final = 5  # of every store and dump that names none
INLINE_EXTENTS: Final = Feature("inline-extents", 6)
LINK_STEPS: Final = Feature("link-steps", 6)
SCRATCH: Final = Feature("scratch", 7)
SEALED_FILES: Final = Feature("sealed-files", 7)
WHOLE_FILES: Final = Feature("whole-files", 8)
LISTED_KINDS: Final = Feature("listed-kinds", 9)
SNAPSHOTS: Final = Feature("snapshots", 10)
SHARED_WRITES: Final = Feature("shared-writes", 10)
DIRECTORY_TIMES: Final = Feature("directory-times", 10)
COMMIT_TIMES: Final = Feature("commit-times", 11)
PROMISES: Final = Feature("promises", 12)
SILENT_SESSIONS: Final = Feature("silent-sessions", 12)
PARTIAL_LEASES: Final = Feature("partial-leases", 12)
READER_NODES: Final = Feature("reader-nodes", 12)
CHANGE_LOG: Final = Feature("change-log", 13)
CHANGE_TIMES: Final = Feature("change-times", 13)
LIMITS: Final = Feature("limits", 13)
CREATE_SIZES: Final = Feature("create-sizes", 13)
ENTRY_ROWS: Final = Feature("entry-rows", 14)
CHAINED_STEPS: Final = Feature("chained-steps", 14)
NEW_READERS: Final = Feature("new-readers", 14)
MANY_LOCKS: Final = Feature("many-locks", 14)
USER_LIMITS: Final = Feature("user-limits", 14)
REMOVED_BYTES: Final = Feature("removed-bytes", 14)
PACKED_MERGES: Final = Feature("packed-merges", 14)
TREE_STEPS: Final = Feature("tree-steps", 14)
LARGE_CREDITS: Final = Feature("large-credits", 14)
GROWN_CHUNKS: Final = Feature("grown-chunks", 14)
TRIM_FIRST: Final = Feature("trim-first", 15)
DEFAULT_QUOTAS: Final = Feature("default-quotas", 15)
OWN_TRASH: Final = Feature("own-trash", 15)
NOTED_DUMPS: Final = Feature("noted-dumps", 15)
GARBAGE_SIZES: Final = Feature("garbage-sizes", 15)
ABANDONED_FILES: Final = Feature("abandoned-files", 15)
CLEARTEXT: Final = Feature("cleartext", 15)
LASTING_CLAIMS: Final = Feature("lasting-claims", 15)
LATE_TIMES: Final = Feature("late-times", 15)
REMOVALS: Final = Feature("removals", 16)
STRICT_QUOTAS: Final = Feature("strict-quotas", 16)
SHOWN_TIMES: Final = Feature("shown-times", 16)
# Those of a cluster, after the first version.
FEATURES: Final[tuple[Feature, ...]] = (
    INLINE_EXTENTS,
    LINK_STEPS,
    SCRATCH,
    SEALED_FILES,
    WHOLE_FILES,
    LISTED_KINDS,
    SNAPSHOTS,
    SHARED_WRITES,
    DIRECTORY_TIMES,
    COMMIT_TIMES,
    PROMISES,
    SILENT_SESSIONS,
    PARTIAL_LEASES,
    READER_NODES,
    CHANGE_LOG,
    CHANGE_TIMES,
    LIMITS,
    CREATE_SIZES,
    ENTRY_ROWS,
    CHAINED_STEPS,
    NEW_READERS,
    MANY_LOCKS,
    USER_LIMITS,
    PACKED_MERGES,
    REMOVED_BYTES,
    TREE_STEPS,
    LARGE_CREDITS,
    GROWN_CHUNKS,
    TRIM_FIRST,
    DEFAULT_QUOTAS,
    OWN_TRASH,
    NOTED_DUMPS,
    GARBAGE_SIZES,
    ABANDONED_FILES,
    CLEARTEXT,
    LASTING_CLAIMS,
    LATE_TIMES,
    REMOVALS,
    STRICT_QUOTAS,
    SHOWN_TIMES,
)

OLDEST_VERSION: Final = 15  # a peer that speaks only older versions is refused
OLDEST_RELEASE: Final = "0.9.0"  # the first that speaks it
NEWEST_VERSION: Final = max(feature.version for feature in FEATURES)
