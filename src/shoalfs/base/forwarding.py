"""Properties that only pass on an attribute of a part. Pure."""

from operator import attrgetter
from typing import Any


def forwarded(path: str) -> Any:
    """A read-only property for ``self.<path>``. Reading it runs no Python."""
    return property(attrgetter(path))
