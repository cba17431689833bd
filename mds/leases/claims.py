"""The claims in one shared directory. Pure.

A **claim** is one session's right to a name: mostly to one that did not exist when it was granted.

A **lasting** claim is the write lease of that name: the session may make, remove and make it again, commits in between
or not, until it releases the claim or the leader recalls it. Meanwhile only the session knows whether it exists.

Mounts of 0.8.0, and all before cluster version 15, have claims for one file, which end with its commit. A rename adds
the new name to the file's claim and keeps the old one, because the leader cannot know under which of them the file will
come. An **early** one comes with a lookup, and is not counted as a file until its session says so.
"""

from collections.abc import Callable, Collection
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import CLAIMS_MAX
from shoalfs.mds.messages import Inode, SpentClaim
from shoalfs.mds.model.inode import mtime_after

CLAIMS_PER_SESSION_MAX: Final = CLAIMS_MAX  # in one directory
LASTING_MS: Final = 8_000  # a lasting claim counts as idle so much later: its mount releases it by itself
NAMES_PER_CLAIM_MAX: Final = 4


class _Claim(Struct, eq=False):
    session: SessionId
    ino: InodeId  # of an early or lasting claim: its serial, negated
    names: list[bytes]
    at_ms: int
    is_counted: bool = True  # the stored directory lacks its file
    is_lasting: bool = False


class Claims:
    """The claims on names in one shared directory.

    ``committing``: names that mutations are changing, so that the store may have them before their claims end.
    """

    def __init__(self) -> None:
        self.committing: set[bytes] = set()
        self.version_seen = 0  # of the directory, when ``committing`` was last compared with the store
        self._by_name: dict[bytes, _Claim] = {}
        self._by_session: dict[SessionId, dict[InodeId, _Claim]] = {}  # the oldest first; none is empty
        self._count = 0
        self._lasting = 0  # claims
        self._dated_ns = 0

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

    def add(self, session: SessionId, ino: InodeId, name: bytes, now_ms: int, now_ns: int, *, is_rename: bool) -> bool:
        """Claim a name that the store does not have. False: another session has it, a bound is reached, or the file to
        rename has no claim any more."""
        own = self._by_session.get(session, {})
        claim, earlier = own.get(ino), self._by_name.get(name)
        if (earlier is not None and earlier.session != session) or (is_rename and claim is None):
            return False
        if len(own) >= CLAIMS_PER_SESSION_MAX or (claim is not None and len(claim.names) >= NAMES_PER_CLAIM_MAX):
            return False
        if claim is None:
            claim = self._by_session.setdefault(session, own)[ino] = _Claim(session, ino, [], now_ms)
            self._count += 1
        if earlier is not claim:
            if earlier is not None:
                self._free(earlier, name)
            claim.names.append(name)
            self._by_name[name] = claim
        self._dated_ns = max(self._dated_ns, now_ns)
        return True

    def add_early(self, session: SessionId, serial: int, name: bytes, now_ms: int) -> bool:
        """As :meth:`add`. It takes the name from no other claim, because the lookup may be an old one."""
        own, key = self._by_session.get(session, {}), InodeId(-serial)
        if serial <= 0 or name in self._by_name or key in own or len(own) >= CLAIMS_PER_SESSION_MAX:
            return False
        claim = _Claim(session, key, [name], now_ms, is_counted=False)
        self._by_name[name] = self._by_session.setdefault(session, own)[key] = claim
        return True

    def add_lasting(self, session: SessionId, serial: int, name: bytes, now_ms: int) -> bool:
        """Grant a lasting claim, under the conditions of :meth:`add_early`. A repeated request gets it again."""
        if self.lasting(session, name) == serial > 0:
            return True
        if not self.add_early(session, serial, name, now_ms + LASTING_MS):
            return False
        self._by_name[name].is_lasting = True
        self._lasting += 1
        return True

    def lasting(self, session: SessionId, name: bytes) -> int:
        """Return the serial of the session's lasting claim on the name, or 0."""
        claim = self._by_name.get(name)
        return -claim.ino if claim is not None and claim.is_lasting and claim.session == session else 0

    def spend(self, session: SessionId, spent: SpentClaim) -> None:
        """Pass an early claim on to its file, or end it. Beyond a bound it stays as it is."""
        if (early := self._by_session.get(session, {}).get(InodeId(-spent.serial))) is None:
            return
        if spent.ino > 0 and not early.is_lasting:
            self.add(session, spent.ino, early.names[0], early.at_ms, 0, is_rename=False)
            self.version_seen = 0  # the store may have the file already
        else:
            self._free(early, early.names[0])

    def note_stored(self, find: Callable[[bytes], InodeId | None]) -> None:
        """Stop counting the files that the store has. Their claims last until their mutations have ended: only then
        does the session have their write leases, for which readers wait instead."""
        for name in self.committing:
            if (claim := self._by_name.get(name)) is None or claim.is_lasting or (ino := find(name)) is None:
                continue
            if (of_file := self._by_session[claim.session].get(ino)) is not None and of_file.is_counted:
                of_file.is_counted = False
                self._count -= 1

    def end_stored(self, names: Collection[bytes], find: Callable[[bytes], InodeId | None]) -> None:
        """End the claims on those of the names that the store has. ``find``: the inode to which a name leads there."""
        for name in names:
            claim = self._by_name.get(name)
            if claim is not None and not claim.is_lasting and (ino := find(name)) is not None:
                self._free(claim, name)
                self.end(claim.session, ino)  # the earlier names of that file

    def drop(self, session: SessionId) -> None:
        for ino in tuple(self._by_session.get(session, ())):
            self.end(session, ino)

    def end(self, session: SessionId, ino: InodeId) -> None:
        if (claim := self._by_session.get(session, {}).get(ino)) is not None:
            for name in tuple(claim.names):
                self._free(claim, name)

    def shown(self, directory: Inode) -> Inode:
        """The stored directory with the files that are claimed in it.

        What has become of a lasting claim is not known here. The link count is 1 then, which means unknown: a count
        that lacks subdirectories would make `find` skip them.
        """
        if self._lasting and directory.nlink:
            directory = replace(directory, nlink=1)
        if not self._count:
            return directory
        mtime_ns = mtime_after(directory.mtime_ns, directory.ctime_ns, self._dated_ns)
        ctime_ns = max(directory.ctime_ns, self._dated_ns)
        return replace(directory, size_bytes=directory.size_bytes + self._count, mtime_ns=mtime_ns, ctime_ns=ctime_ns)

    def _free(self, claim: _Claim, name: bytes) -> None:
        del self._by_name[name]
        claim.names.remove(name)
        if not claim.names:
            self._count -= claim.is_counted
            self._lasting -= claim.is_lasting
            own = self._by_session[claim.session]
            del own[claim.ino]
            if not own:
                del self._by_session[claim.session]
