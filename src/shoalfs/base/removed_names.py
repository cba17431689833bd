"""The hidden name that a checkpoint has while it is removed, and the name under which the trash keeps it. Pure."""

import re
from typing import Final

REMOVED_PREFIX: Final = b".publish-removed-"

_NAME_BYTES_MAX: Final = 229  # with the prefix and the suffix, as many as a name can have
_HIDDEN: Final = re.compile(re.escape(REMOVED_PREFIX) + rb"(?!\.\.?-[0-9a-f]{8}\Z)(.+)-[0-9a-f]{8}", re.DOTALL)


def hidden_name(name: bytes, chance: int) -> bytes:
    """``chance``: 32 random bits."""
    return b"%b%b-%08x" % (REMOVED_PREFIX, name[:_NAME_BYTES_MAX], chance)


def known_name(name: bytes) -> bytes:
    """The name before :func:`hidden_name`; any other name stays. The result is a part of the log's format."""
    return found[1] if (found := _HIDDEN.fullmatch(name)) else name
