"""ClaimedNames: creates files locally in shared directories, where no mount has the write lease.

The mount asks the leader for the one name (CLAIM), which takes no log entry and waits for no other mount. The file is
then a pending file like any other (`fs/pending/local_create.py`), and is committed with the next batch. The leader
counts it in the directory's attributes, and recalls it before another client reads or changes the name.

The leader counts each claim as a file. So a create that cannot use its claim gives it up before it makes the file in
another way.

Mostly the lookup before the create has brought the claim already (`fs/meta/early_claims.py`).
"""

import math
import time

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import NEW_FILES_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN, Asking, Name, Unknown
from shoalfs.fs.pending.change_queue import ChangeQueue
from shoalfs.fs.pending.commits import Commits
from shoalfs.fs.pending.file_record import can_be_made
from shoalfs.fs.pending.leased_view import LeasedView
from shoalfs.fs.pending.local_create import LocalCreates
from shoalfs.fs.pending.native_creates import NativeCreates
from shoalfs.mds import messages as m


class ClaimedNames:
    """Methods that wait raise ShoalError."""

    def __init__(
        self,
        core: Core,
        queue: ChangeQueue,
        view: LeasedView,
        native: NativeCreates,
        commits: Commits,
        creates: LocalCreates,
    ) -> None:
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._early = core.metadata.early
        self._queue = queue
        self._view = view
        self._native = native
        self._commits = commits
        self._creates = creates
        self._asked: set[Name] = set()  # the names in the claims that have no reply yet

    async def create(self, request: m.Create) -> m.Inode | None:
        """Create a file locally under a claim on its name. Returns None if the leader has to create it."""
        if not self.is_shared(request.parent) or len(self._queue.files) >= NEW_FILES_MAX:
            return None
        if not await self._commits.prepare():
            return None
        wanted = m.ClaimedName(request.parent, request.name, self._commits.number())
        if (early := self._early.take(request.who, request.parent, request.name)) is not None:
            is_valid = self._is_valid(early.asking, (request.parent, request.name), is_early=True)
            made = self._make(request, wanted.ino, early.directory, early.directory.ctime_ns) if is_valid else None
            self._early.spend(early, None if made is None else wanted.ino)
            if made is not None:
                self._metadata.shared.grown(early.asking, early.directory, early.sent_s)
                return made
        claim = m.Claim(request.who, self._session.session, wanted)
        reply, is_valid = await self._claim(claim)
        if reply.directory is None:
            return None
        if is_valid and (made := self._make(request, wanted.ino, reply.directory, reply.claimed_ns)) is not None:
            return made
        await self._metadata.read_in_session(m.CLAIM, replace(claim, unused=wanted.ino))
        # Cached attributes of the directory count the claim, as may those in replies that are still to be processed.
        self._metadata.recalls.drop((), (request.parent,), keeps_kernel_names=True)
        self._cache.shared.resized(request.parent, -1, -math.inf)
        return None

    def _make(self, request: m.Create, ino: InodeId, directory: m.Inode, claimed_ns: int | None) -> m.Inode | None:
        has_room = self._commits.is_usable(ino) and len(self._queue.files) < NEW_FILES_MAX
        allowed = self._view.allowed_in(directory, request) if has_room else None
        if allowed is None or not can_be_made(directory, request.mode, self._session.map):
            return None
        dated = replace(allowed.attributes or m.NewAttributes(), claimed_ns=claimed_ns)
        numbered = replace(allowed, ino=ino, attributes=dated)
        self._native.may_exist(request.parent, request.name)
        made = self._creates.add_asked(directory, numbered, time.time_ns(), None)
        self._metadata.offer_bare(made.ino)  # the kernel asks before the first write
        return made

    async def rename(self, request: m.Rename) -> InodeId | None:
        """Give a claimed file a free name in its directory. Returns the file; None: the leader has to rename it."""
        parent, old, new = request.parent, (request.parent, request.name), (request.parent, request.new_name)
        ino = self.name(*old)
        if isinstance(ino, Unknown) or request.new_parent != parent or request.flags & ~m.RenameFlags.NOREPLACE:
            return None
        if self._cache.shared.name(*new) is not None:
            return None
        if not self.is_shared(parent) or not self._queue.may_amend(self._queue.files[ino]):
            return None
        if (early := self._early.take(request.who, *new)) is not None:
            is_valid = self._is_valid(early.asking, new, is_early=True)
            moved = self._move(request, ino, early.directory, early.directory.ctime_ns) if is_valid else None
            self._early.spend(early, moved)
            if moved is not None:
                return moved
        claim = m.Claim(request.who, self._session.session, m.ClaimedName(*new, ino), is_rename=True)
        reply, is_valid = await self._claim(claim)
        if (directory := reply.directory) is None or not is_valid or self.name(*old) != ino:
            return None
        return self._move(request, ino, directory, reply.claimed_ns)

    def _move(self, request: m.Rename, ino: InodeId, directory: m.Inode, claimed_ns: int | None) -> InodeId | None:
        old, new = (request.parent, request.name), (request.parent, request.new_name)
        if self._view.allowed_in(directory, request) is None or not self._queue.rename_file(
            ino, request.new_name, None
        ):
            return None
        file = self._queue.files[ino]
        file.attach(m.NewAttributes(claimed_ns=claimed_ns), 0)
        self._queue.record(file)
        self._cache.own_name(*old, None)
        self._cache.own_name(*new, ino)
        return self._creates.renamed(ino, directory)

    def is_shared(self, directory: InodeId) -> bool:
        return directory in self._cache.shared.claimable and self._session.takes_steps

    async def _claim(self, request: m.Claim) -> tuple[m.Claimed, bool]:
        """The leader's reply, and whether it :meth:`_is_valid`."""
        name = parent, _ = request.claimed.parent, request.claimed.name
        if self._is_taken(name):
            return m.Claimed(None), False  # the leader would take the name from a claim that a file relies on
        if self._cache.is_stuck():
            return m.Claimed(None), False
        self._asked.add(name)
        request = replace(request, spent=self._early.spent(parent))
        sent_s = self._metadata.shared.clock()
        try:
            with self._cache.ask() as asking:
                reply = (await self._metadata.read_in_session(m.CLAIM, request)).body
        finally:
            self._asked.remove(name)
        claimed_ns = 0 if reply.directory is None else reply.directory.ctime_ns
        self._cache.shared.note(parent, is_shared=reply.is_shared, claimed_ns=claimed_ns)
        if reply.directory is not None:
            self._cache.has_quotas = reply.has_quotas
        if reply.rights_leased and reply.directory is not None:
            self._metadata.shared.learn(asking, reply.directory, sent_s)
        return reply, reply.directory is not None and self._is_valid(asking, name)

    def _is_taken(self, name: Name) -> bool:
        return name in self._queue.files.named or name in self._asked

    def _is_valid(self, asking: Asking, name: Name, *, is_early: bool = False) -> bool:
        """Whether a claimed name is this mount's in this step. It is not if, since the request was sent, the claim was
        recalled, the leader or the session has changed, or a call here has used the name."""
        if is_early and (self._is_taken(name) or self._cache.is_stuck()):
            return False
        is_free = asking.may_learn_name(*name) and not self._view.is_changing(name)
        return is_free and asking.may_learn_write(name[0]) and self._metadata.left_s() > 0

    def name(self, directory: InodeId, name: bytes) -> InodeId | Unknown:
        """The claimed file of that name, while no other client can have changed the name."""
        ino = self._queue.files.named.get((directory, name)) if directory in self._queue.files.claimed else None
        return ino if ino is not None and self._queue.files[ino].is_claimed and self._metadata.left_s() else UNKNOWN

    def reported(self) -> list[m.ClaimedName]:
        """The claims that a new leader has to know."""
        requests = (file.request for file in self._queue.files.values() if file.has_claim)
        return [m.ClaimedName(request.parent, request.name, request.ino) for request in requests]
