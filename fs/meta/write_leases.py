"""WriteLeases: the write leases of one mount, on files and directories whose changes need not be committed at once.

When another client accesses one of them, the leader first recalls the lease (docs/internals/leases.md).
"""

from collections.abc import Awaitable, Callable

import trio

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import WRITE_BACK_TTLS
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.local_create import LocalCreates
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.partners import Partners
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import MdsClient
from shoalfs.transport.rpc.service import Call


class WriteLeases:
    """``ask`` requests a lease from the leader. Call :meth:`begin`, :meth:`attach` and :meth:`start` before the first
    write."""

    def __init__(
        self,
        cache: LeaseCache,
        handles: OpenHandles,
        creates: LocalCreates,
        ask: Callable[[InodeId], Awaitable[m.WriteLeased]],
        clock: Callable[[], float],
    ) -> None:
        self.cache = cache
        self.creates = creates
        self._handles = handles
        self._ask = ask
        self._clock = clock
        # Until when writes to a contended file are committed without requesting the lease. Bounded by the open files.
        self._through_until: dict[InodeId, float] = {}
        self._asking_to_write: dict[InodeId, trio.Event] = {}
        # Files whose write lease was recalled while they had uncommitted bytes. The leader grants the lease to no other
        # client before this mount has replied, so a new leader must know of these files as well.
        self._owed: set[InodeId] = set()
        self._session: MdsClient | None = None
        self._running = trio.Event()
        self._nursery: trio.Nursery | None = None  # after :meth:`start`, None again: the mount ends

    def begin(self, session: MdsClient) -> None:
        self._session = session

    def attach(self, partners: Partners) -> None:
        """Set the other parts of the mount, before the first write."""
        self._files = partners.files
        self._native = partners.native

    def start(self, nursery: trio.Nursery) -> None:
        """Commits continue in ``nursery`` when the request that started them has ended."""
        self._nursery = nursery
        self._running.set()

    def stop(self) -> None:
        """The mount ends, and repeats no commit any more. Recalls still come until its session is closed."""
        self._nursery = None

    def keeps(self, ino: InodeId) -> bool:
        """Whether writes to the file need not be committed at once: the leader recalls the lease before others see the
        file."""
        return ino in self.cache.writes

    def inherit(self, ino: InodeId) -> None:
        """The process that had the session before has left bytes of this file that it kept under a write lease."""
        self._owed.add(ino)

    async def ask_for(self, ino: InodeId) -> None:
        """Request the write lease of a file that is open here, unless it was contended a moment ago; :meth:`keeps` says
        whether it was granted. Raises ShoalError."""
        while (asked := self._asking_to_write.get(ino)) is not None:
            await asked.wait()  # another write has requested it; concurrent requests would disturb each other
        if self.keeps(ino) or self._clock() < self._through_until.get(ino, 0.0):
            return
        self._asking_to_write[ino] = answered = trio.Event()
        try:
            with self.cache.asking() as asking:
                answer = await self._ask(ino)
                self.creates.has_quotas = answer.has_quotas
                if self._handles.holders(ino):
                    self._handles.registered.add(ino)
                if answer.granted:
                    self.cache.learn_write(asking, ino)
                elif answer.through_ms:
                    self._through_until[ino] = self._clock() + answer.through_ms / 1000
        finally:
            del self._asking_to_write[ino]
            answered.set()

    async def handle_write_back(self, call: Call, request: m.WriteBack, payload: memoryview) -> m.WrittenBack:
        """The leader recalls a write lease, because another client wants to read or change the file. From now on each
        write is committed.

        The commit continues if this call is cancelled (the connection broke, or the leader is gone), or replies that it
        takes too long. A commit that is cut short may still be applied, and repeating it later would overwrite what
        others wrote since.
        """
        session = self._session
        if session is None or request.session != session.session:
            return m.WrittenBack(done=True)
        ino = request.ino
        if self.keeps(ino):
            self._owed.add(ino)
        self.cache.drop_write(ino)
        if self.creates.has_quotas:
            self._drop_born_below(ino)
        await self._running.wait()
        ended, done = trio.Event(), False

        async def write_back() -> None:
            nonlocal done
            try:
                written = await self._files.write_back(ino)
                if written and not self.keeps(ino):
                    self._owed.discard(ino)
                done = await self.creates.commit_all_in(ino) and written
            finally:
                ended.set()

        with trio.move_on_after(session.ttl_ms * WRITE_BACK_TTLS / 1000):
            if self._nursery is None:
                await write_back()
            else:
                self._nursery.start_soon(write_back)
                await ended.wait()
        self._owed.discard(ino)  # whatever the reply is, the leader grants the lease to others
        return m.WrittenBack(done and ended.is_set())

    def _drop_born_below(self, directory: InodeId) -> None:
        """The recall may be for a quota. The leader cannot recall directories that waiting steps make, and in each of
        them the next one could be born."""
        steps, above = self.creates.steps, {directory}
        changed = (inode for ino in steps.inodes if (inode := self.cache.inode(ino)) is not None and inode.is_dir)
        for inode in sorted(map(steps.shown, changed), key=lambda inode: inode.ino):  # a parent is born first
            if inode.parent in above:
                above.add(inode.ino)
                self.cache.drop_write(inode.ino)

    def kept(self) -> tuple[InodeId, ...]:
        """Files with uncommitted bytes under a write lease, directories with pending files, and what steps have
        changed: a new leader has to know them."""
        return (*self._unwritten(), *self.creates.steps.inodes)

    def _unwritten(self) -> tuple[InodeId, ...]:
        self._native.revoke(None)
        dirty = (ino for ino in self.cache.writes | self._owed if self._files.is_dirty(ino))
        # This includes leases that are being released: no other client may read the directory before the commits.
        return (*dirty, *self.creates.steps.directories)

    def closed(self, ino: InodeId) -> None:
        """The last handle on the file is closed. Steps that have changed it stay covered: its RELEASE and a recall wait
        for them, and :meth:`kept` names it."""
        self.cache.drop_write(ino)
        self._owed.discard(ino)
        self._through_until.pop(ino, None)

    def lost(self) -> None:
        """There is a new session, which has no leases."""
        self.cache.writes = set()
        self._owed.clear()
        self._through_until.clear()

    def meet_new_leader(self) -> None:
        """Keep only the leases that are re-asserted in the report to the new leader."""
        self.cache.writes = {*self._unwritten(), *self.cache.writes.intersection(self.creates.steps.inodes)}
        self._owed.clear()
