"""SharedInodes: what this mount caches of inodes that others keep changing (docs/internals/sharing.md). Pure.

That is their rights, and single names (`mds/leases/partial_leases.py`). The kernel gets no copy, so a recall of them
disturbs no other program. Callers check the lease clock.

The native extension answers the stats of a directory while it is **offered**. Its time and its count of stats are then
there, so the offer is withdrawn before either is used here, and before the rights change.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import CONTENDED_READS_MAX
from shoalfs.base.tally import Counting, Tally
from shoalfs.fs.meta.held_claims import HeldClaims
from shoalfs.mds.messages import SHOWN_REPORTED_MAX, WHOLE_FILE, GetAttr, Inode

_COUNT_MAX: Final = 4_096
_CLOCK_S: Final = 60.0  # after this time the leader is asked for its time again, because clocks drift
_UNKNOWN_LINKS: Final = 1  # by convention, the link count of a directory whose subdirectories are not counted

_Name = tuple[InodeId, bytes]


class Rights(Struct):
    """The leader's clock showed ``leader_ns`` at some moment between ``sent_s`` and ``received_s``."""

    inode: Inode
    leader_ns: int = 0
    sent_s: float = 0.0
    received_s: float = 0.0
    stats_left: int = CONTENDED_READS_MAX
    is_unsure: bool = False  # whether its size counts a change of this mount twice

    @property
    def until_s(self) -> float:
        return self.received_s + _CLOCK_S

    def at(self, time_ns: int) -> Inode:
        """The directory, as a stat shows it then."""
        return replace(self.inode, nlink=_UNKNOWN_LINKS, mtime_ns=time_ns, ctime_ns=time_ns)

    def leader_time_ns(self, now_s: float) -> tuple[int, int]:
        """The earliest and the latest time that the leader's clock may show now."""
        return self.leader_ns + int((now_s - self.received_s) * 1e9), self.leader_ns + int((now_s - self.sent_s) * 1e9)


@dataclass(slots=True)
class _Leased:
    rights: Rights | None = None
    names: dict[bytes, InodeId] = field(default_factory=dict)


class NoCopies:
    """Stands in for `fs/meta/shared_copies.py` where no extension keeps copies."""

    def offer(self, rights: Rights, shown_ns: int) -> None:
        """Answer stats of the directory, with later times than this."""

    def withdraw(self, ino: InodeId) -> tuple[int, int] | None:
        """The last time that was shown, and the stats that are left. None: the offer was not taken."""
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
        self._offered: dict[InodeId, Rights] = {}
        self._withheld: Counter[InodeId] = Counter()  # no zero entries
        self._hints: dict[InodeId, bool] = {}  # each with whether its new subdirectories are shared, too
        self._leased: dict[InodeId, _Leased] = {}
        self.changing = Tally[_Name]()  # the names, also WHOLE_FILE, that mutations of this mount are changing
        self._shown_ns: dict[InodeId, int] = {}  # outlasts the leases, for a new leader
        self.claimable = self._hints.keys()
        self.leased = self._leased.keys()

    def note(self, directory: InodeId, *, is_shared: bool, shares_subdirectories: bool | None = None) -> None:
        """Remember whether the leader has called a directory shared."""
        if not is_shared:
            self._hints.pop(directory, None)
            return
        known = self._hints.get(directory, False)
        self._hints[directory] = known if shares_subdirectories is None else shares_subdirectories
        if len(self._hints) > _COUNT_MAX:
            del self._hints[next(iter(self._hints))]

    def shares_subdirectories(self, directory: InodeId) -> bool:
        return self._hints.get(directory, False)

    def learn_rights(self, rights: Rights) -> None:
        entry = self._entry(ino := rights.inode.ino)
        if not rights.inode.is_dir:
            entry.rights = rights
            entry.names.pop(WHOLE_FILE, None)
            return
        self._withdraw(ino)
        if entry.rights is None or entry.rights.leader_ns <= rights.leader_ns:
            entry.rights = rights
        self._note_shown(ino, rights.leader_ns)  # a client without a kernel shows the reply as it is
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

    def request(self, ino: InodeId, session: SessionId, *, with_content: bool = False) -> GetAttr:
        """A GetAttr for the inode, which also reports the stats that this mount has answered by itself."""
        self._withdraw(ino)
        rights = self._rights(ino)
        answered = (0, 0) if rights is None else (rights.inode.version, CONTENDED_READS_MAX - rights.stats_left)
        return GetAttr(ino, session, answered=answered, shown_ns=self._shown_ns.get(ino, 0), with_content=with_content)

    def stat(self, ino: InodeId, before_s: float, wall_ns: int, after_s: float) -> Inode | None:
        """A directory with running times (`mds/leases/running_times.py`): this machine's time of day, which was read
        between those two moments, as far as the leader's can be the same. None: the leader has to be asked."""
        self._withdraw(ino)
        if (rights := self._running(ino)) is None or after_s > rights.until_s:
            return None
        rights.stats_left -= 1
        now_ns = min(max(wall_ns, rights.leader_time_ns(before_s)[0]), rights.leader_time_ns(after_s)[1])
        now_ns = max(now_ns, self._shown_ns.get(ino, 0) + 1)
        self._note_shown(ino, now_ns)
        self._offer(ino)
        return rights.at(now_ns)

    def _running(self, ino: InodeId) -> Rights | None:
        """The rights from which a stat may be answered."""
        rights = self._rights(ino)
        if rights is None or not rights.inode.is_dir:
            return None
        return rights if rights.stats_left and not rights.is_unsure else None

    def _note_shown(self, ino: InodeId, time_ns: int) -> None:
        self._shown_ns[ino] = max(time_ns, self._shown_ns.get(ino, 0))
        if len(self._shown_ns) > SHOWN_REPORTED_MAX:
            del self._shown_ns[min(self._shown_ns, key=self._shown_ns.__getitem__)]

    def ahead_s(self, inos: Collection[InodeId], now_s: float) -> float:
        """How long the leader's clock may need to pass all times that were shown of these."""
        self._withdraw(*inos)
        known = ((rights, self._shown_ns[ino]) for ino in self._shown_ns.keys() & inos if (rights := self._rights(ino)))
        return max((shown_ns + 1 - rights.leader_time_ns(now_s)[0] for rights, shown_ns in known), default=0) / 1e9

    def shown(self) -> Collection[tuple[InodeId, int]]:
        self.withdraw_all()
        return self._shown_ns.items()

    # --- offers ------------------------------------------------------------------------------------------------------

    def withhold(self, ino: InodeId, *, begins: bool) -> None:
        """Python has to see the stats of the directory, until each beginning has had its end."""
        self._withdraw(ino)
        if count := self._withheld.pop(ino, 0) + (1 if begins else -1):
            self._withheld[ino] = count
        self._offer(ino)

    def withdraw_all(self) -> None:
        self._withdraw(*self._offered)

    def _offer(self, ino: InodeId) -> None:
        if ino not in self._withheld and (rights := self._running(ino)) is not None:
            self._offered[ino] = rights
            self._copies.offer(rights, self._shown_ns.get(ino, rights.leader_ns))

    def _withdraw(self, *inos: InodeId) -> None:
        for ino in inos:
            if (rights := self._offered.pop(ino, None)) is not None and (state := self._copies.withdraw(ino)):
                shown_ns, rights.stats_left = state
                self._note_shown(ino, shown_ns)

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
        self.claims.end_in(inos)  # a further change would not show in times that stand still
        for ino in self.leased & inos:
            self._withdraw(ino)
            del self._leased[ino]

    def clear(self) -> None:
        self.claims.end_all()
        self.withdraw_all()
        self._copies.drop_names([(ino, None) for ino in self._leased])
        self._hints.clear()
        self._leased.clear()
