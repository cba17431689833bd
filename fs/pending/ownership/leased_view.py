"""LeasedView: what is this mount's own, as its uncommitted changes have left it.

It decides where a file may be created without a request, and what a step may change. There is one rule: an inode is the
mount's own under its write lease, and a name under the write lease of its directory or under a claim.
"""

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NEW_FILES_MAX, TIME_STEP_NS
from shoalfs.base.method import Message
from shoalfs.base.tally import Tally
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Name, Unknown
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.fs.pending.queue.file_record import can_be_made
from shoalfs.fs.pending.queue.step_effects import KnownXattrs, is_small
from shoalfs.mds import messages as m


class LeasedView:
    def __init__(self, core: Core, queue: ChangeQueue) -> None:
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._queue = queue
        self._drain = core.drain
        self._files = core.files
        self.at_leader = Tally[InodeId]()  # the inodes that requests of this mount are changing
        self.xattrs = KnownXattrs()
        self._ids = core.session.ids
        self._claims = core.cache.shared.claims.held
        self._changing = core.cache.shared.changing  # it is unknown here where these names lead

    def name(self, name: Name) -> InodeId | Unknown | None:
        """Return where the name leads, as :meth:`LeaseCache.name` does, also if it is claimed."""
        return self._cache.name(*name) if (claim := self._claims.get(name)) is None else claim.ino

    def directory_of(self, name: Name) -> m.Inode | None:
        """Return the directory of a name that is this mount's own: it has the directory's write lease, or a claim."""
        if (claim := self._claims.get(name)) is None:
            return self.under_lease(name[0])
        is_valid = self._session.takes_steps and self._metadata.left_s()
        now_ns = max(self._metadata.now_ns(), self._cache.shared.ctime_ns(name[0]) + TIME_STEP_NS)
        return claim.directory_at(now_ns) if is_valid else None

    def is_claimed(self, name: Name) -> bool:
        return name in self._claims

    def for_step(self, name: Name) -> m.Inode | None:
        """Return the directory as :meth:`writable` does, if a step may change this name in it."""
        if (claim := self._claims.get(name)) is None:
            return self.writable(name[0])
        may_step = self._queue.room and is_small(claim.directory)
        return self.directory_of(name) if may_step else None

    def may_make(self, request: m.Create) -> bool:
        """Whether the name is this mount's own, and does not exist."""
        name = (request.parent, request.name)
        if self.name(name) is not None or name in self._changing or len(self._queue.files) >= NEW_FILES_MAX:
            return False
        directory = self.directory_of(name)
        return directory is not None and can_be_made(directory, request.mode, self._metadata.map)

    def free_claim(self, name: Name) -> m.Inode | None:
        """Return the directory, if this mount may create a file locally under a claim on the name."""
        claim = self._claims.get(name)
        is_free = claim is not None and claim.ino is None and name not in self._changing
        return self.directory_of(name) if is_free and len(self._queue.files) < NEW_FILES_MAX else None

    def may_make_in(self, ino: InodeId) -> m.Inode | None:
        """The directory, if this mount may create files in it locally."""
        return self.under_lease(ino) if len(self._queue.files) < NEW_FILES_MAX else None

    def under_lease(self, ino: InodeId) -> m.Inode | None:
        """The inode as steps have left it, if it is cached and this mount has its write lease."""
        is_leased = ino in self._cache.writes and self._metadata.left_s()
        inode = self._cache.inode(ino) if is_leased else None
        return None if inode is None else self._queue.shown(inode)

    def to_change(self, ino: InodeId) -> m.Inode | None:
        """As :meth:`writable`, behind all that the native extension has accepted. Each step of a call begins here, and
        no task may wait between this and the step."""
        self._drain(ino)
        return self.writable(ino)

    def writable(self, ino: InodeId) -> m.Inode | None:
        """The inode as the steps have left it, if this mount alone decides its next change, and the queue has room. The
        size of a directory is without its pending files."""
        is_known = ino not in self.at_leader and ino not in self._queue.opened_up
        inode = self.under_lease(ino) if self._queue.room and is_known else None
        if inode is None or not inode.nlink or not is_small(inode):
            return None
        return self._queue.files.dated(inode, inode.size_bytes) if inode.is_dir else inode

    def allowed[R: Message](self, request: R, maker: m.Credentials | None = None) -> R | None:
        """As :meth:`IdMapping.allowed`. No task may wait between this and the step."""
        if self._files.fence.is_up and self._files.fence.is_overtaken():
            return None
        return self._ids.allowed(request, self._rights_of, self._child, maker) if self._ids.maps_ids else request

    def _rights_of(self, ino: InodeId) -> m.Inode | None:
        shared = self._cache.shared
        inode = self._cache.inode(ino) or shared.rights_of(ino) or shared.claims.rights_of(ino)
        return None if inode is None else self._queue.shown(inode)

    def _child(self, name: Name) -> InodeId | None:
        ino = self.name(name)
        return self._queue.files.named.get(name) if isinstance(ino, Unknown) else ino

    def names_in(self, directory: InodeId) -> list[bytes] | None:
        """All names that are or may be in the directory; None if they are not all known."""
        names = self._cache.names_in(directory)
        if names is not None:
            names += [name for parent, name in self._changing if parent == directory and name != m.WHOLE_FILE]
        return names

    def with_own_changes(self, directory: m.Inode) -> m.Inode:
        """The attributes with the effects of steps, and of the pending files in it."""
        shown = self._queue.shown(directory)
        if claimed := self._queue.claimed_entries(shown.ino):
            shown = replace(shown, size_bytes=max(0, shown.size_bytes + claimed))
        files = self._queue.files
        native, _ = files.natively(shown.ino)
        if not (pending := len(files.within(shown.ino)) - files.claimed.get(shown.ino, 0) + native):
            return files.dated(shown, shown.size_bytes)
        # Without the lease, other clients may add unknown names. ``shown`` may have files that are being committed.
        count = self._cache.count_in(shown.ino) if shown.ino in self._cache.writes else None
        return files.dated(shown, shown.size_bytes + pending if count is None else count + native)

    def is_changing(self, name: Name) -> bool:
        return name in self._changing
