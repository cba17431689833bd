"""HeldClaims: the names in shared directories that are this mount's own (docs/internals/sharing.md). Pure.

A claim is the write lease of one name. While it is **held**, this mount knows where the name leads, and may change that
by steps. Once it has **ended**, no further step may rely on it. The leader still counts it until it is recalled or
released, which both wait for the steps that were made under it (`fs/pending/ownership/claimed_names.py`).
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice, takewhile
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLAIMS_MAX
from shoalfs.mds.messages import Inode

_HELD_MAX: Final = CLAIMS_MAX // 2  # the rest is for those that wait for their commits and their release
_CONTESTED_MAX: Final = 1_024
SAME_CALL_S: Final = 0.01  # a stat that follows a reply so closely is most likely a part of the same call

_Name = tuple[InodeId, bytes]


class HeldClaim(Struct):
    serial: int
    directory: Inode  # dated with the grant; its rights stay as they are while the claim lasts
    granted_s: float
    ino: InodeId | None = None  # where the name leads
    used_s: float = 0.0

    def directory_at(self, now_ns: int) -> Inode:
        """Return the directory after a change under this claim. That follows the grant, whatever the clock says."""
        now_ns = max(now_ns, self.directory.ctime_ns)
        return replace(self.directory, mtime_ns=now_ns, ctime_ns=now_ns)


class HeldClaims:
    """The claims of one mount, at most CLAIMS_MAX. ``on_ended`` gets names of which no copy may stay."""

    def __init__(self, on_ended: Callable[[Sequence[_Name]], None], clock: Callable[[], float]) -> None:
        self.held: OrderedDict[_Name, HeldClaim] = OrderedDict()  # the least recently changed first
        self.ended: dict[_Name, HeldClaim] = {}  # Invariant: no name is in both
        self.inodes: Counter[InodeId] = Counter()  # where held names lead; no zero entries
        self.contested = BoundedDict[_Name, None](_CONTESTED_MAX)  # the last names that other clients have asked for
        self.on_added: Callable[[], None] = lambda: None
        self.before_end: Callable[[Sequence[_Name]], None] = lambda names: None  # may still move these names
        self.after_end: Callable[[Sequence[_Name]], None] = lambda names: None  # gets those that exist
        self._in: dict[InodeId, dict[bytes, HeldClaim]] = {}  # the held ones by directory; none is empty
        self._on_ended = on_ended
        self._clock = clock

    @property
    def has_room(self) -> bool:
        return len(self.held) + len(self.ended) < CLAIMS_MAX

    def names_in(self, directory: InodeId) -> Collection[bytes]:
        return self._in.get(directory, ())

    def rights_of(self, directory: InodeId) -> Inode | None:
        """Return the directory with its present owner, mode and access control lists, if a name in it is held."""
        return next(iter(self._in[directory].values())).directory if directory in self._in else None

    def is_making_in(self, directory: InodeId) -> bool:
        """Whether the last claim there has just been granted and is unused, as when the kernel checks a create."""
        claim = next(reversed(self._in[directory].values())) if directory in self._in else None
        is_unused = claim is not None and claim.ino is None and claim.used_s == claim.granted_s
        return claim is not None and is_unused and self._clock() - claim.granted_s < SAME_CALL_S

    def add(self, name: _Name, claim: HeldClaim, *, is_valid: bool) -> None:
        """Record a grant. One that is not valid any more is only kept for its release."""
        if name in self.held:
            return
        if is_valid and self.has_room:
            self.ended.pop(name, None)  # or the leader would not have granted another
            self.held[name] = self._in.setdefault(name[0], {})[name[1]] = claim
            claim.used_s = claim.granted_s
            if claim.ino is not None:
                self.inodes[claim.ino] += 1
            if len(self.held) > _HELD_MAX:
                self.end(list(islice(self.held, _HELD_MAX // 8)))
        else:
            self.ended.setdefault(name, claim)
        self.on_added()

    def move(self, name: _Name, ino: InodeId | None) -> int:
        """Let a held name lead to ``ino``, or (None) nowhere. Returns how many entries its directory has gained."""
        claim = self.held[name]
        before, claim.ino, claim.used_s = claim.ino, ino, self._clock()
        self._uncount(before)
        if ino is not None:
            self.inodes[ino] += 1
        self.held.move_to_end(name)
        return (ino is not None) - (before is not None)

    def contest(self, name: _Name) -> None:
        """End the claim on a name that another client asks for."""
        self.contested[name] = None
        self.end((name,))

    def end(self, names: Iterable[_Name]) -> None:
        if not self.held or not (ending := [name for name in names if name in self.held]):
            return
        self.before_end(ending)
        existing = []
        for name in ending:
            if (claim := self.held.pop(name, None)) is not None:
                self.ended[name] = claim
                del self._in[name[0]][name[1]]
                if not self._in[name[0]]:
                    del self._in[name[0]]
                if claim.ino is not None:
                    self._uncount(claim.ino)
                    existing.append(name)
        if existing:
            self._on_ended(existing)
            self.after_end(existing)

    def end_in(self, directories: Iterable[InodeId]) -> None:
        if self._in:
            self.end([(directory, name) for directory in directories for name in self._in.get(directory, ())])

    def end_all(self) -> None:
        self.end(list(self.held))

    def end_idle(self, idle_s: float) -> None:
        """End the claims under which nothing has changed for so long."""
        since_s = self._clock() - idle_s
        self.end(list(takewhile(lambda name: self.held[name].used_s <= since_s, self.held)))

    def _uncount(self, ino: InodeId | None) -> None:
        if ino is not None and (left := self.inodes.pop(ino) - 1):
            self.inodes[ino] = left
