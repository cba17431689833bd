"""The versions of the protocol that this release speaks, and the features that the newest has brought. Pure.

One number serves twice. A *connection* uses the newest version that both of its ends speak. A *cluster* has a version
in its metadata, which says what may be logged and stored; `shoal cluster upgrade finish` raises it. Until then a new
release writes nothing that the one before it cannot read. docs/contributing.md says how to add a feature.

The running code knows the versions from OLDEST_VERSION on. Older peers are refused, and an older cluster is raised
before it serves (`mds/leader/upgrades.py`). Its data still opens, by the rules in
`mds/store/replay.py` and by the readers of old formats.
"""

from typing import Final, NamedTuple


class Feature(NamedTuple):
    """Something that programs from ``version`` on understand, and older ones do not."""

    name: str
    version: int

    def is_in(self, version: int) -> bool:
        """Whether a connection or a cluster of this version may use it."""
        return version >= self.version


OLDEST_VERSION: Final = 16  # a peer that speaks only older versions is refused
OLDEST_RELEASE: Final = "0.10.0"  # the first that speaks it

TRASH_PATHS: Final = Feature("trash-paths", 17)
PREALLOCATION: Final = Feature("preallocation", 17)
KEPT_SET_ID: Final = Feature("kept-set-id", 17)
MIRRORS: Final = Feature("mirrors", 17)
USER_SNAPSHOTS: Final = Feature("user-snapshots", 17)
FEATURES: Final[tuple[Feature, ...]] = (
    TRASH_PATHS,
    PREALLOCATION,
    KEPT_SET_ID,
    MIRRORS,
    USER_SNAPSHOTS,
)

NEWEST_VERSION: Final = max((feature.version for feature in FEATURES), default=OLDEST_VERSION)
