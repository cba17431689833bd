"""SharedInodes: what this mount caches of inodes that others keep changing (docs/internals/sharing.md). Pure.

That is their rights, and single names (`mds/leases/partial_leases.py`). Neither the kernel nor the native extension
gets a copy, so a recall of them disturbs no other program. Callers check the lease clock.
"""

from collections import Counter, OrderedDict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import CONTENDED_READS_MAX
from shoalfs.mds.messages import SHOWN_REPORTED_MAX, WHOLE_FILE, GetAttr, Inode

_COUNT_MAX: Final = 4_096
_CLOCK_S: Final = 60.0  # then the leader is asked for its time again, because clocks drift
_UNKNOWN_LINKS: Final = 1  # by convention, of a directory whose subdirectories are not counted

_Name = tuple[InodeId, bytes]


@dataclass(slots=True)
class Rights:
    """The leader's clock showed ``leader_ns`` at some moment between ``sent_s`` and ``received_s``."""

    inode: Inode
    leader_ns: int = 0
    sent_s: float = 0.0
    received_s: float = 0.0
    stats: int = 0
    is_unsure: bool = False  # whether its size counts a change of this mount twice

    def leader_time_ns(self, now_s: float) -> tuple[int, int]:
        """The least and the most that it shows now."""
        return self.leader_ns + int((now_s - self.received_s) * 1e9), self.leader_ns + int((now_s - self.sent_s) * 1e9)


@dataclass(slots=True)
class _Leased:
    rights: Rights | None = None
    names: dict[bytes, InodeId] = field(default_factory=dict)


class SharedInodes:
    """That a directory is ``in`` here is only a hint that names may be claimed. ``leased``: the inodes that are
    certainly shared; the kernel may cache no name in them. Beyond the bounds the oldest is forgotten."""

    def __init__(self) -> None:
        self._hints: dict[InodeId, int] = {}  # each with the leader's time of this mount's last claim
        self._leased: dict[InodeId, _Leased] = {}
        self._changing: Counter[_Name] = Counter()  # no zero entries
        self._shown_ns = OrderedDict[InodeId, int]()  # outlasts the leases, for a new leader
        self.leased = self._leased.keys()

    def __contains__(self, directory: InodeId) -> bool:
        return directory in self._hints

    def note(self, directory: InodeId, *, is_shared: bool, claimed_ns: int = 0) -> None:
        """``claimed_ns``: the leader has granted a claim then. Attributes from before lack that file, and they stay
        cached if a change overtakes the reply."""
        if not is_shared:
            self._hints.pop(directory, None)
            return
        self._hints[directory] = max(self._hints.get(directory, 0), claimed_ns)
        if len(self._hints) > _COUNT_MAX:
            del self._hints[next(iter(self._hints))]

    def learn_rights(self, rights: Rights) -> None:
        entry = self._entry(rights.inode.ino)
        if entry.rights is None or not rights.inode.is_dir or entry.rights.leader_ns <= rights.leader_ns:
            entry.rights = rights
        if rights.inode.is_dir:  # a client without a kernel shows the reply as it is
            self._note_shown(rights.inode.ino, rights.leader_ns)
        entry.names.pop(WHOLE_FILE, None)
        self.note(rights.inode.ino, is_shared=rights.inode.is_dir)

    def learn_name(self, directory: InodeId, name: bytes, ino: InodeId) -> None:
        if (directory, name) not in self._changing:
            self._entry(directory).names[name] = ino

    def _entry(self, ino: InodeId) -> _Leased:
        if ino not in self._leased:
            if len(self._leased) >= _COUNT_MAX:
                del self._leased[next(iter(self._leased))]
            self._leased[ino] = _Leased()
        return self._leased[ino]

    def name(self, directory: InodeId, name: bytes) -> InodeId | None:
        """None: it is not cached."""
        return self._leased[directory].names.get(name) if directory in self._leased else None

    def _rights(self, ino: InodeId) -> Rights | None:
        return self._leased[ino].rights if ino in self._leased else None

    def rights_of(self, ino: InodeId) -> Inode | None:
        """Its size, times and link count may be outdated."""
        return None if (rights := self._rights(ino)) is None else rights.inode

    def resized(self, directory: InodeId, entries: int, sent_s: float) -> None:
        """A mutation that this mount sent at that time has added so many. Only the changes of others may lag."""
        if (rights := self._rights(directory)) is not None:
            rights.is_unsure |= rights.received_s >= sent_s
            rights.inode = replace(rights.inode, size_bytes=max(0, rights.inode.size_bytes + entries))

    # --- times -------------------------------------------------------------------------------------------------------

    def request(self, ino: InodeId, session: SessionId) -> GetAttr:
        """With what this mount has answered by itself."""
        answered = (0, 0) if (rights := self._rights(ino)) is None else (rights.inode.version, rights.stats)
        return GetAttr(ino, session, answered=answered, shown_ns=self._shown_ns.get(ino, 0))

    def stat(self, ino: InodeId, before_s: float, wall_ns: int, after_s: float) -> Inode | None:
        """A directory with running times (`mds/leases/running_times.py`): this machine's time of day, which was read
        between those two moments, as far as the leader's can be the same. None: the leader has to be asked."""
        rights = self._rights(ino)
        if rights is None or not rights.inode.is_dir or rights.leader_ns < self._hints.get(ino, 0):
            return None
        if rights.is_unsure or rights.stats >= CONTENDED_READS_MAX or after_s - rights.received_s > _CLOCK_S:
            return None
        rights.stats += 1
        now_ns = min(max(wall_ns, rights.leader_time_ns(before_s)[0]), rights.leader_time_ns(after_s)[1])
        now_ns = max(now_ns, self._shown_ns.get(ino, 0) + 1)
        self._note_shown(ino, now_ns)
        return replace(rights.inode, nlink=_UNKNOWN_LINKS, mtime_ns=now_ns, ctime_ns=now_ns)

    def _note_shown(self, ino: InodeId, time_ns: int) -> None:
        self._shown_ns[ino] = max(time_ns, self._shown_ns.pop(ino, 0))
        if len(self._shown_ns) > SHOWN_REPORTED_MAX:
            self._shown_ns.popitem(last=False)

    def ahead_s(self, inos: Iterable[InodeId], now_s: float) -> float:
        """How long the leader's clock may need to pass all times that were shown of these."""
        known = ((rights, self._shown_ns[ino]) for ino in self._shown_ns.keys() & inos if (rights := self._rights(ino)))
        return max((shown_ns + 1 - rights.leader_time_ns(now_s)[0] for rights, shown_ns in known), default=0) / 1e9

    def shown(self) -> Collection[tuple[InodeId, int]]:
        return self._shown_ns.items()

    # --- dropping ----------------------------------------------------------------------------------------------------

    @contextmanager
    def changing(self, names: Sequence[_Name]) -> Iterator[None]:
        """Encloses a mutation of this mount, which ends its leases on these names without a recall."""
        self.drop(names)
        self._changing.update(names)
        try:
            yield
        finally:
            for name in names:
                if left := self._changing.pop(name) - 1:
                    self._changing[name] = left

    def drop(self, names: Iterable[_Name], changed: Iterable[InodeId] = ()) -> None:
        """``changed``: inodes whose rights stay."""
        if self._leased:
            for ino, name in chain(names, zip(changed, repeat(WHOLE_FILE))):
                if ino in self._leased:
                    self._leased[ino].names.pop(name, None)

    def recalled(self, inos: Iterable[InodeId]) -> None:
        """The leader names these among the directories of a recall, also files."""
        for ino in self.leased & inos:
            del self._leased[ino]

    def clear(self) -> None:
        self._hints.clear()
        self._leased.clear()
