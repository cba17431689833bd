"""EarlyClaims: the claims that lookups have brought for the create or rename that follows (docs/internals/sharing.md).

The kernel does not say why it looks a name up. So a lookup asks for a claim where this mount has lately gone on to make
most of the names that it found missing. The kernel locks the directory from that lookup to the create, so one claim for
each directory is enough. The next request there reports what has become of it.
"""

import itertools
import math
import secrets
from typing import Final

from msgspec import Struct

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.lease_table import Asking, LeaseCache
from shoalfs.mds import messages as m

_DIRECTORIES_MAX: Final = 1_024
_KEPT_S: Final = 1.0
_SCORE_MIN: Final = 3  # a name that is made adds two, and each missing name takes one away
_SCORE_MAX: Final = 5


class EarlyClaim(Struct):
    """A claim that came with a lookup, and is not used yet.

    ``asking`` stays open, so it records whatever ends the claim.
    """

    request: m.Lookup
    directory: m.Inode
    asking: Asking
    sent_s: float


class _Directory(Struct):
    score: int = 0
    spent: tuple[m.SpentClaim, ...] = ()


class EarlyClaims:
    """A claim that no request reports ends with the commit of its file, or the leader recalls it as unused."""

    def __init__(self, cache: LeaseCache) -> None:
        self._cache = cache
        self._directories: dict[InodeId, _Directory] = {}
        self._held: dict[InodeId, EarlyClaim] = {}
        self._serials = itertools.count(1 + secrets.randbits(62))  # an earlier process may have had the session

    def before_lookup(self, parent: InodeId) -> tuple[int, tuple[m.SpentClaim, ...]]:
        """The fields ``claim`` and ``spent`` for a lookup in this directory."""
        if (directory := self._directories.get(parent)) is None:
            return 0, ()
        if parent in self._held:
            self._give_up(parent)
        is_wanted = directory.score >= _SCORE_MIN and not self._cache.is_stuck()
        return next(self._serials) if is_wanted else 0, directory.spent

    def missing(self, request: m.Lookup, reply: m.LookedUp, asking: Asking, sent_s: float) -> None:
        """The lookup has found no such name. Call this in the step in which ``asking`` has ended."""
        if (directory := self._directories.get(request.parent)) is not None:
            directory.score = max(0, directory.score - 1)
        if reply.claimed_in is not None:
            if request.parent in self._held:
                self._give_up(request.parent)
            if asking.may_learn_name(request.parent, request.name):
                self._cache.shared.learn_leased(reply.claimed_in)
            asking.go_on()
            self._cache.has_quotas = reply.has_quotas
            self._held[request.parent] = EarlyClaim(request, reply.claimed_in, asking, sent_s)

    def take(self, who: m.Credentials, parent: InodeId, name: bytes) -> EarlyClaim | None:
        """The name is about to be made. :meth:`spend` must follow in this step if there is a claim for it."""
        if (directory := self._directories.get(parent)) is None:
            if len(self._directories) >= _DIRECTORIES_MAX:
                del self._directories[next(iter(self._directories))]
            directory = self._directories[parent] = _Directory()
        directory.score = min(directory.score + 2, _SCORE_MAX)
        if (held := self._held.get(parent)) is None:
            return None
        if (held.request.who, held.request.name) != (who, name):
            self._give_up(parent)
            return None
        return self._held.pop(parent)

    def spend(self, claim: EarlyClaim, ino: InodeId | None) -> None:
        """This file has got the name. None: no file relies on the claim."""
        self._cache.answered(claim.asking)
        if (directory := self._directories.get(claim.request.parent)) is not None:
            directory.spent += (m.SpentClaim(claim.request.claim, ino or InodeId(0)),)

    def spent(self, parent: InodeId) -> tuple[m.SpentClaim, ...]:
        """The spent claims of the directory. Each request about it reports them, until one has got its reply."""
        return self._directories[parent].spent if parent in self._directories else ()

    def reported(self, parent: InodeId, spent: tuple[m.SpentClaim, ...]) -> None:
        if (directory := self._directories.get(parent)) is not None:
            directory.spent = tuple(itertools.filterfalse(spent.__contains__, directory.spent))

    def rights_learned(self, ino: InodeId) -> None:
        """The directory's rights have arrived.

        If its size may lack an unreported file, the next stat asks the leader.
        """
        if ino in self._directories and self._directories[ino].spent:
            self._cache.shared.resized(ino, 0, -math.inf)

    def expire(self, now_s: float) -> None:
        for parent in [parent for parent, held in self._held.items() if now_s - held.sent_s > _KEPT_S]:
            self._give_up(parent)

    def _give_up(self, parent: InodeId) -> None:
        self.spend(self._held.pop(parent), None)
