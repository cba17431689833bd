"""The claims in one shared directory. Pure.

A **claim** is the write lease of one name, which mostly did not exist when it was granted. The session may make, remove
and make it again, commits in between or not, until it releases the claim or the leader recalls it. Meanwhile only the
session knows whether the name exists.
"""

from collections.abc import Collection

from msgspec import Struct
from msgspec.structs import replace

from shoalfs.base.ids import SessionId
from shoalfs.base.limits import CLAIMS_MAX
from shoalfs.mds.messages import Inode


class _Claim(Struct, eq=False):
    session: SessionId
    serial: int
    name: bytes
    at_ms: int


class Claims:
    """The claims on names in one shared directory, at most CLAIMS_MAX of each session."""

    def __init__(self) -> None:
        self._by_name: dict[bytes, _Claim] = {}
        self._by_session: dict[SessionId, dict[int, _Claim]] = {}  # by serial, the oldest first; none is empty

    @property
    def members(self) -> Collection[SessionId]:
        return set(self._by_session)

    def holders(self, name: bytes | None = None) -> Collection[SessionId]:
        """The sessions that have a claim on the name (None: on any)."""
        if name is None:
            return self._by_session.keys()
        claim = self._by_name.get(name)
        return () if claim is None else (claim.session,)

    def idle_holders(self, before_ms: int) -> list[SessionId]:
        """Return the sessions that have a claim from before that time."""
        return [session for session, own in self._by_session.items() if next(iter(own.values())).at_ms < before_ms]

    def add(self, session: SessionId, serial: int, name: bytes, now_ms: int) -> bool:
        """Grant a claim. A repeated request gets it again. False: the serial is not new, or the bound is reached.

        It takes the name from no other claim, not even of the same session, because the request may be an old one.
        """
        if (earlier := self._by_name.get(name)) is not None:
            return (earlier.session, earlier.serial) == (session, serial)
        own = self._by_session.get(session, {})
        if not serial or serial in own or len(own) >= CLAIMS_MAX:
            return False
        self._by_name[name] = self._by_session.setdefault(session, own)[serial] = _Claim(session, serial, name, now_ms)
        return True

    def serial(self, name: bytes) -> int:
        """Return the serial of the claim on a name that has one."""
        return self._by_name[name].serial

    def end(self, session: SessionId, serial: int) -> None:
        """End the claim with this serial, if the session still has it."""
        own = self._by_session.get(session, {})
        if (claim := own.pop(serial, None)) is not None:
            del self._by_name[claim.name]
            if not own:
                del self._by_session[session]

    def drop(self, session: SessionId) -> None:
        for claim in self._by_session.pop(session, {}).values():
            del self._by_name[claim.name]

    def shown(self, directory: Inode) -> Inode:
        """The stored directory as a stat shows it.

        What has become of a claim is not known here. The link count is 1 then, which means unknown: a count that lacks
        subdirectories would make `find` skip them.
        """
        return replace(directory, nlink=1) if self._by_name and directory.nlink else directory
