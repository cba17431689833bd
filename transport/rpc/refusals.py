"""Logs each refused method once per connection, so that an operator sees why a program gets EPERM."""

import logging
from typing import Final

from shoalfs.base.errors import NotAllowed, UnknownMethod

log: Final = logging.getLogger("shoal.transport.refusals")

_LOGGED_MAX: Final = 20  # for one connection, so that a peer that repeats its requests cannot fill the disk


class Refusals:
    """The refusals of one connection."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def note(self, error: object, peer: object) -> None:
        """Log that ``peer`` got ``error``, if that is a refusal and was not logged before. The text of ``peer`` names
        it."""
        if (
            not isinstance(error, NotAllowed | UnknownMethod)
            or len(self._logged) >= _LOGGED_MAX
            or str(error) in self._logged
        ):
            return
        self._logged.add(str(error))
        log.warning("refused to %s: %s", peer, error)
