"""LeaseCache: the inodes and names that this mount has cached under leases. Pure.

The leader recalls a lease before the data changes (docs/internals/leases.md), so until then cached data is as good as a
new reply. It may be used while the lease clock runs; callers have to check that.

The main rule: **the reply to a request that was sent before an invalidation never restores invalid data.** The leader
may have read that data before the change, and the reply may arrive late. So every request whose reply can be cached is
an :class:`Asking` while it is in progress, and records what is invalidated meanwhile.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from types import MappingProxyType
from typing import Final

from msgspec import Struct, field

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NAME_BYTES_MAX
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME
from shoalfs.fs.meta.leased_directories import LeasedDirectories
from shoalfs.fs.meta.shared_inodes import SharedInodes
from shoalfs.mds.messages import Inode

Name = tuple[InodeId, bytes]
OnInvalid = Callable[[Sequence[InodeId] | None, Sequence[tuple[InodeId, bytes | None]] | None], None]

NAMES_MAX: Final = 262_144  # about 60 MB; beyond, whole directories are dropped, the oldest first
NAMES_FILLED_MAX: Final = 2_097_152  # about 450 MB, in addition, for directories under a write lease of this mount
INODES_MAX: Final = 262_144  # twice what the leader grants: reached only if a leader does not keep its limit
REDUCED_MAX: Final = 16_384  # directories; beyond, the names of the oldest are dropped
_TRIMMED_SHARE: Final = 64  # one in this many inodes is dropped at a time: finding the oldest of a dict takes long


DOUBTFUL_MAX: Final = 1_024  # names in a directory that others changed; beyond, it is listed again


class Unknown:
    """The type of UNKNOWN: the cache does not know whether a name exists."""


UNKNOWN: Final = Unknown()
_NO_NAMES: Final[Mapping[bytes, InodeId | None]] = MappingProxyType({})


class Asking(Struct, eq=False):
    """One request in progress, with what must not be cached from its reply. It is answered at the end of its ``with``
    block."""

    among: set[Asking] = field(default_factory=set)
    names: set[Name] = field(default_factory=set)
    inodes: set[InodeId] = field(default_factory=set)
    directories: set[InodeId] = field(default_factory=set)
    writes: set[InodeId] = field(default_factory=set)
    everything: bool = False

    def __enter__(self) -> Asking:
        return self

    def __exit__(self, *_: object) -> None:
        self.among.discard(self)

    def may_learn_inode(self, ino: InodeId) -> bool:
        return not self.everything and ino not in self.inodes

    def is_overtaken(self, answered: Inode) -> bool:
        """Whether this directory was invalidated while it was requested. The cause may be the commit of a file that was
        created locally before the request. Then the reply may lack the file, and the file is no longer pending
        either."""
        return (self.everything or answered.ino in self.inodes) and answered.is_dir

    def may_learn_write(self, ino: InodeId) -> bool:
        return not self.everything and ino not in self.writes

    def may_learn_name(self, directory: InodeId, name: bytes) -> bool:
        return not self.everything and directory not in self.directories and (directory, name) not in self.names


class LeaseCache:
    """See the module. ``share``: of the bounds. Callbacks, each in the step of the change:

    * ``on_invalid`` gets the inodes and names that are invalidated, cached or not, or that are replaced; also inodes
      that are evicted. None stands for all.
    * ``on_names_evicted`` gets a directory of which names are no longer known, although they may be unchanged.
    * ``on_reduced`` gets a directory of which only the names that exist stay.
    * ``on_write_gone`` is called with write leases before they are dropped.
    * ``on_trimmed`` gets an evicted inode: the kernel must not keep what no later invalidation would name."""

    def __init__(
        self,
        on_invalid: OnInvalid = lambda inodes, names: None,
        on_names_evicted: Callable[[InodeId], None] = lambda directory: None,
        on_write_gone: Callable[[Sequence[InodeId]], None] = lambda inos: None,
        on_trimmed: Callable[[InodeId], object] = lambda ino: None,
        share: float = 1.0,
        shared: SharedInodes | None = None,
        is_stuck: Callable[[], bool] = bool,
        on_reduced: Callable[[InodeId], None] = lambda directory: None,
    ) -> None:
        self.share = share
        self.has_quotas = False  # as the leader has reported with the last write lease
        self._on_invalid = on_invalid
        self._on_trimmed = on_trimmed
        self._on_names_evicted = on_names_evicted
        self._on_write_gone = on_write_gone
        self._on_reduced = on_reduced
        self._inodes: dict[InodeId, Inode] = {}
        self.inode: Callable[[InodeId], Inode | None] = self._inodes.get
        # The known names of each directory whose names are leased; None is a name that does not exist.
        self._names: dict[InodeId, dict[bytes, InodeId | None]] = {}
        self._names_count = 0  # Invariant: the sum of the lengths in ``_names``
        # Directories of which every name is known, except for these. Invariant: each directory is in ``_names`` too.
        # Neither these names nor names that do not exist are in there. So the name of a new file needs no request.
        self._complete: dict[InodeId, set[bytes]] = {}
        # Directories whose lease covers only the names that are cached (`mds/leases/older_names.py`), the oldest first.
        # Invariant: none of their names is known to be missing, and none is added until a reply leases them all again.
        self.reduced: Final[dict[InodeId, None]] = {}
        self._asking: set[Asking] = set()
        # See `Known` in fs/native/miss_interface.py.
        self.cached, self.complete = self._inodes.keys(), self._complete.keys()
        self.all_names: Mapping[InodeId, Collection[bytes]] = self._names
        # Files to which programs may write without a commit each. They are not cached data, so only the leader, a new
        # leader and the end of the session remove them. Bounded by the open files.
        self.writes: Final[set[InodeId]] = set()
        # Whether this mount cannot commit. It takes no write lease or claim then, or others would wait for those, too.
        self.is_stuck = is_stuck
        # Directories under a write lease of this mount. All their names are needed
        # (`fs/pending/ownership/directory_leases.py`), so they have a bound of their own.
        self.filled: set[InodeId] = set()
        self.shared = shared or SharedInodes()
        self.directories = LeasedDirectories()

    # --- using -------------------------------------------------------------------------------------------------------

    def name(self, directory: InodeId, name: bytes) -> InodeId | Unknown | None:
        """What the name leads to; None: it does not exist; UNKNOWN: it is not cached, or too long to be a name."""
        names = self._names.get(directory)
        if names is None:
            return UNKNOWN
        found = names.get(name, UNKNOWN)
        if found is UNKNOWN and directory in self._complete and name not in self._complete[directory]:
            return None if len(name) <= NAME_BYTES_MAX and name != SNAPSHOTS_NAME else UNKNOWN  # no listing has that
        return UNKNOWN if found is None and name == SNAPSHOTS_NAME else found

    def names_in(self, directory: InodeId) -> list[bytes] | None:
        """All names that are or may be in the directory; None if they are not all known."""
        doubtful = self._complete.get(directory)
        if doubtful is None:
            return None
        return [*doubtful, *(name for name, ino in self._names[directory].items() if ino is not None)]

    def count_in(self, directory: InodeId) -> int | None:
        """The number of names in the directory; None if it is uncertain."""
        return None if self._complete.get(directory, True) else len(self._names[directory])

    def names(self, directory: InodeId) -> Mapping[bytes, InodeId | None]:
        """The known names of a directory, valid until its next change."""
        return self._names.get(directory, _NO_NAMES)

    def __len__(self) -> int:
        """The number of cached inodes."""
        return len(self._inodes)

    def inodes(self) -> list[InodeId]:
        return list(self._inodes)

    # --- learning ----------------------------------------------------------------------------------------------------

    @property
    def requests_in_flight(self) -> int:
        return len(self._asking)

    def ask(self) -> Asking:
        """Begin a request whose reply can be cached, in a ``with`` block or until :meth:`answered`."""
        asking = Asking(self._asking)
        self._asking.add(asking)
        return asking

    def answered(self, asking: Asking) -> None:
        self._asking.discard(asking)

    def learn_inode(self, asking: Asking, inode: Inode) -> None:
        """Cache ``inode``, from a reply under a lease. An older version never replaces a newer one."""
        if not asking.may_learn_inode(inode.ino):
            return
        self._put_inode(inode)
        self._trim_inodes()

    def learn_inodes(self, asking: Asking, inodes: Iterable[Inode]) -> None:
        """As :meth:`learn_inode`, for many inodes."""
        if asking.everything:
            return
        for inode in inodes:
            if inode.ino not in asking.inodes and self._inodes.setdefault(inode.ino, inode) is not inode:
                self._put_inode(inode)
        self._trim_inodes()

    def learn_name(self, asking: Asking, directory: InodeId, name: bytes, ino: InodeId | None) -> None:
        """Cache what the name leads to, from a reply under a lease on the names of the directory."""
        if asking.may_learn_name(directory, name):
            self.reduced.pop(directory, None)
            self._put_name(directory, self._names.setdefault(directory, {}), name, ino)
            self._make_room(directory)

    def learn_names(self, asking: Asking, directory: InodeId, names: Sequence[tuple[bytes, InodeId]]) -> None:
        """As :meth:`learn_name`, for many names."""
        if not names or asking.everything or directory in asking.directories:
            return
        self.reduced.pop(directory, None)
        known = self._names.setdefault(directory, {})
        is_plain = directory not in self._complete and all(parent != directory for parent, _ in asking.names)
        for name, ino in names:
            if is_plain and name not in known:
                known[name] = ino
                self._names_count += 1
            elif known.get(name) != ino and (directory, name) not in asking.names:
                self._put_name(directory, known, name, ino)
        self._make_room(directory)

    def learn_write(self, asking: Asking, *inos: InodeId) -> None:
        """The leader has granted these write leases."""
        if not self.is_stuck():
            self.writes.update(filter(asking.may_learn_write, inos))

    def moved_name(self, asking: Asking, directory: InodeId, name: bytes, ino: InodeId | None) -> None:
        """A mutation of this mount made the name lead to ``ino``. That is cached if the names of the directory are
        leased."""
        names = self._names.get(directory)
        if names is not None and asking.may_learn_name(directory, name):
            self._put_name(directory, names, name, ino)
            self._make_room(directory)

    def own_name(self, directory: InodeId, name: bytes, ino: InodeId | None) -> None:
        """As :meth:`moved_name`, of a change without a request. Replies in progress are older than it."""
        self._on_invalid((), ((directory, name),))
        self.directories.leases.pop(directory, None)
        for asking in self._asking:
            asking.names.add((directory, name))
        if (directory, name) in self.shared.claims.held:
            self.shared.own_name((directory, name), ino)
            if name in self._names.get(directory, ()):  # from before the directory was shared
                del self._names[directory][name]
                self._names_count -= 1
        elif (names := self._names.get(directory)) is not None:
            self._put_name(directory, names, name, ino)
            self._make_room(directory)

    def overtake(self, names: Iterable[Name]) -> None:
        """This mount has changed these names without a request. Replies in progress are older than that."""
        if self._asking:
            names = [*names]
            for asking in self._asking:
                asking.names.update(names)

    def own_names(self, directory: InodeId, added: Mapping[bytes, InodeId]) -> None:
        """As :meth:`own_name`, for new names in a leased directory, of which the native extension has no copies."""
        self.overtake((directory, name) for name in added)
        self.directories.leases.pop(directory, None)
        if (names := self._names.get(directory)) is None:
            return
        if self._complete.get(directory, True) or not names.keys().isdisjoint(added):
            for name, ino in added.items():
                self._put_name(directory, names, name, ino)
        else:
            names.update(added)
            self._names_count += len(added)
        self._make_room(directory)

    def own_removals(self, directory: InodeId, removed: Collection[bytes], files: Sequence[InodeId]) -> None:
        """As :meth:`own_name`, :meth:`drop` and :meth:`drop_write`: these files have lost their only names, which were
        cached."""
        names = self._names[directory]
        for asking in self._asking:
            if directory in self._complete:
                asking.directories.add(directory)  # cheaper, and no reply has anything to add
            else:
                asking.names.update([(directory, name) for name in removed])
            asking.writes.update(files)
        self.directories.leases.pop(directory, None)
        self.writes.difference_update(files)
        self.drop(inodes=files)
        if directory in self._complete and len(names) == len(removed):
            names.clear()
            self._names_count -= len(removed)
            self._on_names_evicted(directory)
        else:
            for name in removed:
                self._put_name(directory, names, name, None)

    def born(self, inode: Inode) -> None:
        """This mount has made the inode without a request: it has the write lease, and a directory has no names."""
        ino = inode.ino
        self._inodes[ino] = inode
        self.writes.add(ino)
        if inode.is_dir:
            self._names[ino], self._complete[ino] = {}, set()
        self._trim_inodes()

    def learn_all(self, asking: Asking, directory: InodeId) -> None:
        """All names of the directory were listed under leases, and cached, by the requests of ``asking``."""
        names = self._names.get(directory)
        if asking.everything or directory in asking.directories:
            return
        self.reduced.pop(directory, None)
        if names is None:
            names = self._names[directory] = {}  # the directory is empty
        doubtful = {name for parent, name in asking.names if parent == directory and name not in names}
        if len(doubtful) <= DOUBTFUL_MAX:
            self._names[directory] = {name: ino for name, ino in names.items() if ino is not None}
            self._names_count -= len(names) - len(self._names[directory])
            self._complete[directory] = doubtful

    def is_complete(self, directory: InodeId) -> bool:
        """Whether every name of the directory is known, or nearly every one."""
        return directory in self._complete

    # --- dropping ----------------------------------------------------------------------------------------------------

    def drop(
        self,
        names: Iterable[Name] = (),
        inodes: Iterable[InodeId] = (),
        directories: Iterable[InodeId] = (),
        unchanged: Collection[InodeId] = (),
    ) -> None:
        """Invalidate these, also in replies to requests in progress. ``unchanged``: those of the inodes that the caller
        caches again in this step, just as programs have seen them. Their copies stay."""
        names, inodes, directories = tuple(names), tuple(inodes), tuple(directories)
        ended = tuple(ino for ino in inodes if ino not in unchanged) if unchanged else inodes
        all_names = (*names, *((directory, None) for directory in directories)) if directories else names
        if self.directories.leases:
            self.directories.invalidate(inodes, all_names)
        self._on_invalid(ended, all_names)
        for asking in self._asking:
            asking.names.update(names)
            asking.inodes.update(inodes)
            asking.directories.update(directories)
        self.shared.drop(names, inodes)
        for ino in inodes:
            self._inodes.pop(ino, None)
        for directory in directories:
            self._forget_names(directory)
            self.reduced.pop(directory, None)
        for directory, name in names:
            known = self._names.get(directory)
            doubtful = self._complete.get(directory)
            if known is not None and name in known:
                del known[name]
                self._names_count -= 1
            if doubtful is not None:
                doubtful.add(name)
                if len(doubtful) > DOUBTFUL_MAX:
                    del self._complete[directory]
                    self._on_names_evicted(directory)  # those that do not exist are no longer known

    def reduce(self, directory: InodeId) -> None:
        """Keep only the names that exist, because others are about to add names without a recall."""
        self.directories.invalidate((), ((directory, None),))
        self._on_reduced(directory)
        for asking in self._asking:
            asking.directories.add(directory)
        if (names := self._names.get(directory)) is not None and self._complete.pop(directory, None) is None:
            for name in [name for name, ino in names.items() if ino is None]:
                del names[name]
                self._names_count -= 1
        self.reduced[directory] = None
        if len(self.reduced) > REDUCED_MAX:
            self.drop(directories=(next(iter(self.reduced)),))

    def drop_write(self, *inos: InodeId) -> None:
        """Drop these write leases, also if the reply to a request in progress would grant them."""
        self._on_write_gone(inos)
        if self.directories.leases and (held := self.writes.intersection(inos)):
            self.directories.invalidate(held, [(ino, None) for ino in held])
        for asking in self._asking:
            asking.writes.update(inos)
        self.writes.difference_update(inos)
        self.shared.claims.end_in(inos)

    def drop_claim(self, name: Name) -> None:
        """End the claim on a name that another client asks for, also if a reply in progress would grant it."""
        for asking in self._asking:
            asking.names.add(name)
        self.shared.claims.contest(name)

    def drop_all(self) -> None:
        """Invalidate everything except write leases."""
        for asking in self._asking:
            asking.everything = True
        self._inodes.clear()
        self.directories.clear()
        self._on_invalid(None, None)
        self._names.clear()
        self._complete.clear()
        self.reduced.clear()
        self.shared.clear()
        self._names_count = 0

    def shrink(self) -> None:
        """Drop the older half of the inodes and of the directories' names, because memory is short."""
        self._drop_oldest(len(self._inodes) // 2)
        directories = [directory for directory in self._names if directory not in self.filled]
        for directory in directories[: -(-len(directories) // 2)]:
            self._forget_names(directory)

    def _put_inode(self, inode: Inode) -> None:
        known = self._inodes.get(inode.ino)
        if known is None:
            self._inodes[inode.ino] = inode
        elif known.version <= inode.version:
            self._inodes[inode.ino] = inode
            if known.version != inode.version:
                self.directories.invalidate((inode.ino,))
                self._on_invalid((inode.ino,), ())

    def _trim_inodes(self) -> None:
        count_max = int(INODES_MAX * self.share)
        if len(self._inodes) > count_max:
            self._drop_oldest(len(self._inodes) - count_max + count_max // _TRIMMED_SHARE)

    def _drop_oldest(self, count: int) -> None:
        """Evict the ``count`` oldest inodes.

        Inodes under a write lease stay, since this mount alone answers for them.
        """
        for ino in list(islice((ino for ino in self._inodes if ino not in self.writes), count)):
            if self._inodes.pop(ino, None) is not None:
                self._on_invalid((ino,), ())
                self._on_trimmed(ino)

    def _put_name(
        self, directory: InodeId, names: dict[bytes, InodeId | None], name: bytes, ino: InodeId | None
    ) -> None:
        if directory in self.reduced:
            if names.pop(name, None) is not None:
                self._names_count -= 1
            self._on_invalid((), ((directory, name),))
            return
        doubtful = self._complete.get(directory)
        before = names.pop(name, UNKNOWN) if ino is None else names.get(name, UNKNOWN)
        was_absent = before is UNKNOWN and doubtful is not None and name not in doubtful
        if (before is not UNKNOWN and before != ino) or (was_absent and ino is not None):
            self._on_invalid((), ((directory, name),))
        if ino is not None or doubtful is None:
            names[name] = ino
        self._names_count += (name in names) - (before is not UNKNOWN)
        if doubtful is not None:
            doubtful.discard(name)

    def _make_room(self, besides: InodeId) -> None:
        """Drop the names of whole directories until the bounds hold. ``besides`` is dropped last, if it alone is too
        large."""
        names_max = NAMES_MAX * self.share
        if self._names_count + len(self._names) <= names_max:
            return
        filled = {directory: len(self._names[directory]) for directory in self.filled if directory in self._names}
        filled_count = sum(filled.values())
        while filled_count > (NAMES_FILLED_MAX if self.share == 1 else names_max):
            largest = max(filled, key=lambda directory: filled[directory])
            filled_count -= filled.pop(largest)
            self._forget_names(largest)
        # Each directory counts as a name, because many are empty.
        while self._names_count - filled_count + len(self._names) - len(filled) > names_max:
            others = (each for each in self._names if each != besides and each not in filled)
            self._forget_names(next(others, besides))

    def _forget_names(self, directory: InodeId) -> None:
        """Drop the names of a directory. A listing in progress must not mark it as complete, because some of its names
        were cached before."""
        for asking in self._asking:
            asking.directories.add(directory)
        names = self._names.pop(directory, None)
        if names is not None:
            self._names_count -= len(names)
            self._on_names_evicted(directory)
        self._complete.pop(directory, None)
