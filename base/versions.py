"""The versions of the protocol that this release speaks, and the features that each has brought. Pure.

One number serves twice. A *connection* uses the newest version that both of its ends speak. A *cluster* has a version
in its metadata, which says what may be logged and stored; only `shoal cluster upgrade finish` raises it. Until then a
new release writes nothing that the one before it cannot read. docs/contributing.md says how to add a feature.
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
FEATURES: Final[tuple[Feature, ...]] = (INLINE_EXTENTS, LINK_STEPS)  # of the versions after the first

OLDEST_VERSION: Final = FIRST_VERSION
NEWEST_VERSION: Final = max((feature.version for feature in FEATURES), default=OLDEST_VERSION)
