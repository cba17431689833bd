"""SharedInodes: what this mount caches of inodes that others keep changing (docs/internals/sharing.md). Pure.

That is their rights, and single names (`mds/leases/partial_leases.py`). The kernel gets no copy, so a recall of them
disturbs no other program. Callers check the lease clock.

The native extension answers some stats of a directory while it is **offered**. Its times are then there, so the offer
is withdrawn before they are used here, and before the rights change.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import CONTENDED_CHANGES_MAX, CONTENDED_READS_MAX, TIME_STEP_NS
from shoalfs.base.tally import Counting, Tally
from shoalfs.fs.meta.held_claims import SAME_CALL_S, HeldClaims
from shoalfs.mds.messages import WHOLE_FILE, GetAttr, Inode

_COUNT_MAX: Final = 4_096
_BELOW_NS: Final = 300 * TIME_STEP_NS  # more than the extension's answers for one time
# A program that fills a tree asks for the directories above it in each path. If they stand still, each is a request.
# Such a stat ends the sharing as soon as a change does.
_STATS_TO_COME: Final = CONTENDED_READS_MAX // CONTENDED_CHANGES_MAX
_UNKNOWN_LINKS: Final = 1  # by convention, the link count of a directory whose subdirectories are not counted

_Name = tuple[InodeId, bytes]


class Rights(Struct):
    inode: Inode
    received_s: float = 0.0
    stats_left: int = CONTENDED_READS_MAX  # of a file
    is_unsure: bool = False  # whether its size counts a change of this mount twice


class Times(Struct):
    """The latest times of a shared directory that a stat has shown here, or that a change here has given it."""

    mtime_ns: int = 0
    ctime_ns: int = 0
    shown_ns: int = 0  # the last ctime that a stat has shown
    changed_s: float = -math.inf  # when this mount has last changed a name there, or begun to count up


@dataclass(slots=True)
class _Leased:
    rights: Rights | None = None
    names: dict[bytes, InodeId] = field(default_factory=dict)


class NoCopies:
    """Stands in for `fs/meta/shared_copies.py` where no extension keeps copies."""

    def offer(self, directory: Inode, times: Times) -> None:
        """Answer for the directory, as `fs/native/cache/shared.h` describes."""

    def withdraw(self, ino: InodeId) -> tuple[int, int, float] | None:
        """Return ``ctime_ns``, ``shown_ns`` and ``changed_s`` as they are now. None: the offer was not taken."""
        return None

    def drop_names(self, names: Sequence[tuple[InodeId, bytes | None]]) -> None:
        """Drop these names. The name None stands for all names of its directory."""


class SharedInodes:
    """What this mount caches of inodes that others keep changing.

    ``claimable``: directories in which names can probably be claimed. ``leased``: the inodes that are certainly shared;
    the kernel may cache no name in them. Beyond the bounds the oldest is forgotten.
    """

    def __init__(self, copies: NoCopies | None = None, clock: Callable[[], float] = float) -> None:
        self._copies = copies or NoCopies()
        self.claims = HeldClaims(self._copies.drop_names, clock)
        self._clock = clock
        self._offered: set[InodeId] = set()
        self._withheld: Counter[InodeId] = Counter()  # no zero entries
        self._hints = BoundedDict[InodeId, bool](_COUNT_MAX)  # each with whether its new subdirectories are shared, too
        self._leased: dict[InodeId, _Leased] = {}
        self.changing = Tally[_Name]()  # the names, also WHOLE_FILE, that mutations of this mount are changing
        self._times: dict[InodeId, Times] = {}  # they outlast the leases, as uncommitted changes do
        self.claimable = self._hints.keys()
        self.leased = self._leased.keys()

    def note(self, directory: InodeId, *, is_shared: bool, shares_subdirectories: bool | None = None) -> None:
        """Remember whether the leader has called a directory shared."""
        if not is_shared:
            self._hints.pop(directory, None)
            return
        known = self._hints.get(directory, False)
        self._hints[directory] = known if shares_subdirectories is None else shares_subdirectories

    def shares_subdirectories(self, directory: InodeId) -> bool:
        return self._hints.get(directory, False)

    def learn_rights(self, rights: Rights) -> None:
        entry = self._entry(ino := rights.inode.ino)
        if not rights.inode.is_dir:
            entry.rights = rights
            entry.names.pop(WHOLE_FILE, None)
            return
        self._withdraw(ino)
        if entry.rights is None or entry.rights.inode.version <= rights.inode.version:
            entry.rights = rights
        self.note(ino, is_shared=True)
        self._offer(ino)

    def learn_leased(self, inode: Inode) -> None:
        """The inode's rights are leased, but a change has overtaken them.

        Their recall need not disturb the kernel's names.
        """
        if inode.ino not in self._leased and inode.is_dir:
            self._entry(inode.ino)

    def learn_name(self, directory: InodeId, name: bytes, ino: InodeId) -> None:
        if (directory, name) not in self.changing:
            self._entry(directory).names[name] = ino

    def _entry(self, ino: InodeId) -> _Leased:
        if ino not in self._leased:
            if len(self._leased) >= _COUNT_MAX:
                self.recalled((oldest := next(iter(self._leased)),))
                self._copies.drop_names(((oldest, None),))
            self._leased[ino] = _Leased()
        return self._leased[ino]

    def name(self, directory: InodeId, name: bytes) -> InodeId | None:
        """Return the inode of a name in a shared directory, or None if the name is not cached."""
        if (claim := self.claims.held.get((directory, name))) is not None:
            return claim.ino
        return self._leased[directory].names.get(name) if directory in self._leased else None

    def own_name(self, name: _Name, ino: InodeId | None) -> None:
        """Record a change that this mount has made under its claim on the name."""
        if name[0] in self._leased:
            self._leased[name[0]].names.pop(name[1], None)
        if entries := self.claims.move(name, ino):
            self.resized(name[0], entries, math.inf)

    def _rights(self, ino: InodeId) -> Rights | None:
        return self._leased[ino].rights if ino in self._leased else None

    def own_size(self, directory: InodeId) -> int | None:
        """Return the cached size of a directory, if it counts each change of this mount exactly once."""
        rights = self._rights(directory)
        return None if rights is None or rights.is_unsure else rights.inode.size_bytes

    def rights_of(self, ino: InodeId) -> Inode | None:
        """The inode's size, times and link count may be outdated."""
        leased = self._leased.get(ino)
        return None if leased is None or leased.rights is None else leased.rights.inode

    def whole_file(self, ino: InodeId) -> Inode | None:
        """The present attributes. Each use counts as a stat, so that the leader learns when leases would pay."""
        if not self.name(ino, WHOLE_FILE) or (rights := self._rights(ino)) is None or not rights.stats_left:
            return None
        rights.stats_left -= 1
        return rights.inode

    def resized(self, directory: InodeId, entries: int, sent_s: float) -> None:
        """A mutation of this mount, sent at ``sent_s``, has added so many entries.

        Only the changes of others may lag.
        """
        if (rights := self._rights(directory)) is not None:
            self._withdraw(directory)
            rights.is_unsure |= rights.received_s >= sent_s
            rights.inode = replace(rights.inode, size_bytes=max(0, rights.inode.size_bytes + entries))
            self._offer(directory)

    # --- times -------------------------------------------------------------------------------------------------------

    def request(
        self,
        ino: InodeId,
        session: SessionId,
        *,
        with_content: bool = False,
        may_lag: bool = False,
        goes_on: bool = False,
        is_exact: bool = False,
    ) -> GetAttr:
        """A GetAttr for the inode, which also reports what this mount has done by itself. ``goes_on``: the caller is
        about to ask again and again."""
        rights = self._rights(ino)
        answered = (0, 0) if rights is None else (rights.inode.version, CONTENDED_READS_MAX - rights.stats_left)
        if goes_on and rights is not None and rights.inode.is_dir:
            answered = rights.inode.version, _STATS_TO_COME
        return GetAttr(
            ino,
            session,
            may_lag,
            answered=answered,
            with_content=with_content,
            changed_ns=self.ctime_ns(ino),
            is_exact=is_exact,
        )

    def ctime_ns(self, directory: InodeId) -> int:
        """Return the latest ctime of the directory, without the extension's buffered files; 0 if none is known."""
        return self._times[directory].ctime_ns if directory in self._times else 0

    def changed(self, directory: InodeId, at_ns: int, *, is_new: bool = True) -> None:
        """This mount has changed a name in the directory. ``is_new``: just now."""
        self._withdraw(directory)
        times = self._times_of(directory)
        if at_ns > times.ctime_ns:
            times.mtime_ns = times.ctime_ns = at_ns
        if is_new:
            times.changed_s = self._clock()
        self._offer(directory)

    def shown(self, inode: Inode, *, counts_up: bool = False) -> Inode:
        """Return an inode from a reply without a lease as a stat shows it. The reply may lack this mount's changes, and
        a later one may have overtaken it.

        ``counts_up``: the caller is about to ask again and again. So it gets slightly earlier times, from which the
        extension counts up, as after a change. Not those of an empty directory, which may be a lock, or a set mtime.
        """
        if not inode.is_dir or (inode.ino not in self._times and inode.ino not in self._leased):
            return inode
        self._withdraw(inode.ino)
        times = self._times_of(inode.ino)
        if inode.ctime_ns >= times.ctime_ns:
            times.mtime_ns, times.ctime_ns = inode.mtime_ns, inode.ctime_ns
        below_ns = 0
        if counts_up and inode.size_bytes and inode.ino in self._leased and times.mtime_ns == times.ctime_ns:
            below_ns = max(0, min(_BELOW_NS, times.ctime_ns - times.shown_ns - TIME_STEP_NS))
            times.changed_s = self._clock()
        times.shown_ns = times.ctime_ns - below_ns
        self._offer(inode.ino)
        return replace(inode, mtime_ns=times.mtime_ns - below_ns, ctime_ns=times.shown_ns)

    def news(self, directory: InodeId, *, counts_up: bool = False) -> Inode | None:
        """Answer a stat from a reply that has just come, if no stat here has shown its times: so it hides no change
        from a program that polls. The kernel asks right after it has looked up the directory, or a name in it."""
        rights = self._rights(directory)
        if rights is None or rights.is_unsure or self._clock() - rights.received_s > SAME_CALL_S:
            return None
        if not rights.inode.is_dir or rights.inode.ctime_ns <= self.ctime_ns(directory):
            return None
        return self.shown(rights.inode, counts_up=counts_up)

    def _times_of(self, directory: InodeId) -> Times:
        times = self._times[directory] = self._times.pop(directory, Times())
        if len(self._times) > _COUNT_MAX:
            self._withdraw(oldest := next(iter(self._times)))
            del self._times[oldest]
        return times

    # --- offers ------------------------------------------------------------------------------------------------------

    def withhold(self, ino: InodeId, *, begins: bool) -> None:
        """Python has to see the stats of the directory, until each beginning has had its end."""
        self._withdraw(ino)
        if count := self._withheld.pop(ino, 0) + (1 if begins else -1):
            self._withheld[ino] = count
        self._offer(ino)

    def withdraw_all(self) -> None:
        for ino in tuple(self._offered):
            self._withdraw(ino)

    def _offer(self, ino: InodeId) -> None:
        rights = self._rights(ino)
        if rights is not None and rights.inode.is_dir and not rights.is_unsure and ino not in self._withheld:
            self._copies.offer(replace(rights.inode, nlink=_UNKNOWN_LINKS), self._times_of(ino))
            self._offered.add(ino)

    def _withdraw(self, ino: InodeId) -> None:
        if ino in self._offered:
            self._offered.remove(ino)
            if (state := self._copies.withdraw(ino)) is not None:
                times, (ctime_ns, times.shown_ns, times.changed_s) = self._times[ino], state
                if ctime_ns > times.ctime_ns:
                    times.mtime_ns = times.ctime_ns = ctime_ns

    # --- dropping ----------------------------------------------------------------------------------------------------

    def change(self, names: Sequence[_Name]) -> Counting:
        """Encloses a mutation of this mount, which ends its leases on these names without a recall."""
        self.claims.end(names)
        for ino, name in names:
            if ino in self._leased and self._leased[ino].names.pop(name, None) is not None and name != WHOLE_FILE:
                self._copies.drop_names([(ino, name)])
        return self.changing.during(names)

    def drop(self, names: Collection[_Name], changed: Iterable[InodeId] = ()) -> None:
        """Drop cached names, and the cached state of the ``changed`` inodes. The rights of those inodes stay cached."""
        self.claims.end(names)
        if self._leased:
            for ino, name in chain(names, zip(changed, repeat(WHOLE_FILE))):
                if ino in self._leased:
                    self._leased[ino].names.pop(name, None)

    def recalled(self, inos: Collection[InodeId]) -> None:
        """Drop these inodes. A recall lists them among its directories, even if they are files."""
        self.claims.end_in(inos)
        for ino in self.leased & inos:
            self._withdraw(ino)
            del self._leased[ino]
            if ino in self._times:
                self._times[ino].changed_s = -math.inf  # a program may be setting the mtime

    def clear(self) -> None:
        self.claims.end_all()
        self._copies.drop_names([(ino, None) for ino in self._leased])
        self._hints.clear()
        self.recalled(tuple(self._leased))
