"""MetadataCache: the metadata session of a mount, with a cache of names and inodes under leases.

The rest of the mount uses it as its metadata session (:class:`~shoalfs.fs.base.interfaces.Metadata`). It caches every
reply that comes with a lease. All mutations of this mount go through it, and correct the cache. When the leader recalls
what another client is about to change, it invalidates that here and in the kernel, **before** it acknowledges the
recall.

**Fencing.** Cached data is used while the lease clock runs (``leased_until`` of the session). When the clock has run
out, all of it is invalidated, and requests wait until the leader is reached again. The kernel may cache a name or an
attribute only for the time that the clock has left, so a mount whose process is stopped is fenced as well.
"""

import logging
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple, TypeVar, cast

import msgspec
import trio

from shoalfs.base.errors import PosixError, SessionGone, ShoalError, StaleReceipt
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import LEASES_PER_SESSION_MAX, READDIR_ENTRIES_MAX, WRITE_BACK_TTLS
from shoalfs.base.method import A, Message, Method, Q
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.meta.lease_table import Asking, LeaseCache, Unknown
from shoalfs.fs.meta.listings_in_flight import TAKEN_IN_S, ListingsInFlight
from shoalfs.fs.meta.local_create import LocalCreates
from shoalfs.fs.meta.local_names import LocalNames
from shoalfs.fs.meta.op_effects import Effects, doubtful, effects
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.partners import Partners
from shoalfs.fs.meta.write_leases import WriteLeases
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import MdsClient, boot_time
from shoalfs.transport.rpc.server import Reply
from shoalfs.transport.rpc.service import Call

log = logging.getLogger("shoal.fs.metadata_cache")

M = TypeVar("M", bound=Message)

LEASES_MANY: Final = LEASES_PER_SESSION_MAX // 2  # with fewer, none is recalled for being old
_USED_MAX: Final = 10_000  # inodes in one renewal, about 60 KB
_OVERTAKEN_MAX = 5  # requests; then others change the directory all the time, and any reply is as good
_LOOK_S = 0.1  # the longest delay before an expired lease clock is noticed; the kernel's timeouts do not depend on it


class FetchedFile(NamedTuple):
    """All that an open of this file would fetch, for its data version. ``inode`` None: it is unknown."""

    inode: m.Inode | None
    data: bytes
    extents: tuple[m.Extent, ...]


class MetadataCache:
    """See the module. Call :meth:`begin` before anything else; :meth:`run` must be running."""

    def __init__(self, kernel: Kernel, handles: OpenHandles, clock: Callable[[], float] = boot_time) -> None:
        self.cache = LeaseCache(
            self._gone, handles.all_gone, handles.withdraw_name, lambda ino: self._native.revoke(ino)
        )
        self.cache.on_trimmed = kernel.forget_attributes
        self.hits = 0  # requests answered from the cache
        # The outcome of an operation that the process before this one had applied for the current request.
        self.applied_before: Callable[[int], bytes | None] = lambda op: None
        self.listings_in_flight = ListingsInFlight(handles.native)
        self._kernel = kernel
        self._handles = handles
        self._clock = clock
        self._used: set[InodeId] = set()
        self._valid = False  # Invariant: if False, nothing is kept, here or in the kernel
        self._begun = trio.Event()
        self._session: MdsClient
        self.creates = LocalCreates(self.cache, handles, kernel, self.mutate_together, self._doubt, self.left_s)
        self.new_files = self.creates.new_files
        self.steps = self.creates.steps
        self.names = LocalNames(self.cache, handles, kernel, self.creates, self.drop_everything)
        self.write_leases = WriteLeases(self.cache, handles, self.creates, self._lease_write, clock)
        self.attach(Partners())

    def begin(self, session: MdsClient) -> None:
        self._session = session
        self.creates.begin(session)
        self.write_leases.begin(session)
        self._begun.set()

    def attach(self, partners: Partners) -> None:
        """Set the other parts of the mount, before the first request of a program."""
        self._directories = partners.directories
        self._native = partners.native
        self._scans = partners.scans
        self.creates.attach(partners)
        self.names.attach(partners)
        self.write_leases.attach(partners)

    def _gone(self, ino: InodeId) -> None:
        self._handles.gone(ino)
        self._native.changed(ino)

    # --- the lease clock ---------------------------------------------------------------------------------------------

    def left_s(self) -> float:
        """How long leases are still valid."""
        return max(0.0, self._session.leased_until - self._clock())

    async def run(self) -> None:
        """Check the lease clock, and run commits that outlast the request that started them, until cancelled."""
        await self._begun.wait()
        async with trio.open_nursery() as nursery:
            self.write_leases.start(nursery)
            nursery.start_soon(self.steps.run)
            try:
                await self._watch_clock()
            finally:
                self.write_leases.stop()

    async def _watch_clock(self) -> None:
        while True:
            left_s = self.left_s()
            self._handles.native.believe_until(self._session.leased_until)
            if left_s:
                self._valid = True
            elif self._valid:
                log.warning("leases expired without contact to the metadata service: all caches are dropped")
                self.drop_everything()
            await trio.sleep(min(left_s, _LOOK_S) or _LOOK_S)

    # --- reading -----------------------------------------------------------------------------------------------------

    @property
    def session(self) -> SessionId:
        return self._session.session

    @property
    def map(self) -> m.ClusterMap:
        return self._session.map

    @property
    def voters(self) -> int:
        return self._session.voters

    async def refresh_map(self) -> m.ClusterMap:
        return await self._session.refresh_map()

    async def chunk_sequence(self) -> int:
        return await self._session.chunk_sequence()

    def keep_times(self, inode: m.Inode) -> None:
        self.creates.keep_times(inode)

    async def read(self, method: Method[Q, A], request: Q) -> Reply[A]:
        """Send a request to the leader, whatever is cached. As :meth:`MdsClient.read`."""
        await self.creates.settle(request)
        return await self._session.read(method, request)

    def known(self, ino: InodeId) -> m.Inode | None:
        """The inode, if it is cached and its lease is valid."""
        inode = self.cache.inode(ino) if self.left_s() else None
        if inode is None:
            return None
        if len(self.cache) > LEASES_MANY and len(self._used) < _USED_MAX:
            self._used.add(ino)
        return self.creates.view(inode)

    def take_used(self) -> tuple[InodeId, ...]:
        """Inodes that were used since the last call. The leader decides which leases are old, and does not see uses of
        the cache, so they travel with the next renewal."""
        used, self._used = self._used, set()
        return tuple(used)

    def keeps_name(self, directory: InodeId, name: bytes, ino: InodeId | None) -> bool:
        """Whether it is cached that the name leads to ``ino`` (None: that it does not exist)."""
        return self.cache.name(directory, name) == ino

    async def lookup(self, who: m.Credentials, parent: InodeId, name: bytes) -> m.Inode | None:
        """What the name leads to; None if it does not exist. Raises ShoalError.

        For a cached name the search permission is not checked again: the kernel has checked it with leased attributes.
        """
        if self.left_s():
            ino = self.cache.name(parent, name)
            if ino is None:
                self.hits += 1
                return None
            inode = None if isinstance(ino, Unknown) else self.known(ino)
            if inode is not None:
                self.hits += 1
                return inode
        with self.cache.asking() as asking:
            request = m.Lookup(who, parent, name, self.session)
            found = (await self._repeated(m.LOOKUP, request)).body
            if found.name_leased:
                self.cache.learn_name(asking, parent, name, None if found.inode is None else found.inode.ino)
            if found.leased and found.inode is not None:
                self._learn(asking, found.inode)
        self._scans.looked_up(who, parent, found.inode)
        if found.inode is not None and asking.is_overtaken(found.inode):
            return await self.getattr(found.inode.ino)
        return found.inode if found.inode is None else self.creates.view(found.inode)

    async def getattr(self, ino: InodeId) -> m.Inode:
        """The attributes. Raises ShoalError."""
        left = _OVERTAKEN_MAX
        while True:
            known = self.known(ino)
            if known is not None:
                self.hits += 1
                return known
            with self.cache.asking() as asking:
                entry = (await self._repeated(m.GETATTR, m.GetAttr(ino, self.session))).body
                if entry.leased:
                    self._learn(asking, entry.inode)
            left -= 1
            if not left or not asking.is_overtaken(entry.inode):
                return self.creates.view(entry.inode)

    async def readdir(self, request: m.ReadDir) -> m.Listing:
        """A page of a listing, always from the leader; its entries are cached. Raises ShoalError."""
        with self.cache.asking() as asking:
            listing = await self._listed(asking, request)
            if not request.cookie and listing.eof and listing.leased and not any(e.damaged for e in listing.entries):
                self.cache.learn_all(asking, request.ino)
            return listing

    async def list_all(self, who: m.Credentials, directory: InodeId, count_max: int) -> AsyncGenerator[m.Listing, None]:
        """The pages of a listing, up to ``count_max`` entries. If that is the whole directory, and it was leased all
        the time, all its names are known afterwards. Raises ShoalError."""
        with self.cache.asking() as asking:
            cookie = count = 0
            leased = True
            while count < count_max:
                listing = await self._listed(asking, m.ReadDir(who, directory, cookie, READDIR_ENTRIES_MAX))
                leased = leased and listing.leased and not any(entry.damaged for entry in listing.entries)
                yield listing
                if listing.eof or not listing.entries:
                    if leased and listing.eof:
                        self.cache.learn_all(asking, directory)
                    return
                cookie = listing.entries[-1].cookie
                count += len(listing.entries)

    async def _listed(self, asking: Asking, request: m.ReadDir) -> m.Listing:
        listing = (await self._repeated(m.READDIR, msgspec.structs.replace(request, session=self.session))).body
        readable = [entry for entry in listing.entries if not entry.damaged]
        if listing.leased:
            self.cache.learn_names(asking, request.ino, [(entry.name, entry.inode.ino) for entry in readable])
        unleased = set(listing.unleased)
        inodes = [entry.inode for entry in readable if entry.inode.ino not in unleased]
        self.cache.learn_inodes(asking, [inode for inode in inodes if self._may_keep(inode)])
        # A program that lists a directory, such as ls(1), requests extended attributes of each entry next.
        self._handles.offer_bare(
            [inode.ino for inode in inodes if inode.is_bare and self.cache.inode(inode.ino) is inode]
        )
        return listing

    async def fetch_files(self, inos: tuple[InodeId, ...]) -> list[FetchedFile]:
        """The content of those of these files that are leased now, for later opens. May return fewer results: then
        request the rest. Raises ShoalError."""
        with self.cache.asking() as asking:
            reply = await self._repeated(m.FETCH_FILES, m.FetchFiles(self.session, inos))
            found, start = [], 0
            for item in reply.body.items:
                data = bytes(reply.payload[start : start + item.data_bytes])
                start += item.data_bytes
                if item.inode is None or not item.leased or not asking.may_learn_inode(item.inode.ino):
                    found.append(FetchedFile(None, b"", ()))
                else:
                    self._learn(asking, item.inode)
                    found.append(FetchedFile(item.inode, data, item.extents))
            return found

    async def open(self, request: m.Open) -> Reply[m.Opened]:
        """Open a file at the leader. Raises ShoalError."""
        with self.cache.asking() as asking:
            reply = await self._repeated(m.OPEN, request)
            if reply.body.leased:
                self._learn(asking, reply.body.inode)
            if reply.body.write_leased:
                self.cache.learn_write(asking, request.ino)
            return reply

    def _learn(self, asking: Asking, inode: m.Inode) -> None:
        if self._may_keep(inode):
            self.cache.learn_inode(asking, inode)

    def _may_keep(self, inode: m.Inode) -> bool:
        """Whether the inode may be cached. One without a name is removed at its last close, without a recall. So it is
        cached only while it is open here and the leader, which leases it to no other client, knows that."""
        if inode.nlink and self.steps.shown(inode).nlink:
            return True
        return bool(self._handles.holders(inode.ino) and inode.ino in self._handles.registered)

    def offer_bare(self, ino: InodeId) -> None:
        """A program has requested an attribute of the inode. If the inode has none, the native extension answers from
        now on."""
        known = self.cache.inode(ino)
        if known is not None and known.is_bare:
            self._handles.offer_bare((ino,))

    def closed(self, ino: InodeId) -> None:
        """The last handle on the inode is closed."""
        known = self.cache.inode(ino)
        if known is not None and not known.nlink:
            self.cache.drop(inodes=(ino,))
        self.write_leases.closed(ino)
        self.creates.forget(ino)

    async def _repeated(self, method: Method[Q, A], request: Q) -> Reply[A]:
        """Send a read request. If the session has ended meanwhile, the request is sent again under the new session,
        which does no harm."""
        await self.creates.settle(request)
        try:
            return await self._session.read(method, request)
        except SessionGone:
            return await self._session.read(method, msgspec.structs.replace(request, session=self.session))

    async def _lease_write(self, ino: InodeId) -> m.WriteLeased:
        return (await self._repeated(m.LEASE_WRITE, m.LeaseWrite(self.session, ino))).body

    # --- changing ----------------------------------------------------------------------------------------------------

    async def mutate(self, op: m.Op, request: Message, reply: type[M]) -> M:
        """As :meth:`MdsClient.mutate`. The cache is corrected before this returns or raises."""
        if (outcome := self.applied_before(op)) is not None:
            answer = msgspec.msgpack.decode(outcome, type=reply)
            found = effects(request, answer)  # others may have changed all that since, so nothing of it is cached
            self.cache.drop(found.names, {*found.stale, *(inode.ino for inode in found.updated)})
            return answer
        with self.names.at_leader(request):
            await self.names.before(request)
            return await self._settled_and_applied(op, request, reply)

    async def _settled_and_applied(self, op: m.Op, request: Message, reply: type[M]) -> M:
        if self.new_files or self.steps.steps:
            if isinstance(request, m.CommitInline) and request.ino in self.new_files:
                committed = await self.creates.commit_with_bytes(request)
                if committed is not None:
                    return cast("M", committed)
            made = self.cache.inode(request.ino) if isinstance(request, m.CommitExtents) else None
            await self.creates.settle(request)
            if made is not None and (cached := self.cache.inode(made.ino)) is not None and cached.pool != made.pool:
                raise StaleReceipt("the file was made in another pool than its directory's, which is being removed")
        if isinstance(request, m.Allocate | m.CloneRange | m.SetAttr) and _reshapes(request):
            self.creates.written(request.ino)
        if isinstance(request, m.CommitInline | m.CommitExtents):
            request = self.creates.with_kept_time(request)
        answer = await self._mutate(op, request, reply)
        if isinstance(request, m.Create) and isinstance(answer, m.Created) and answer.created:
            self._directories.made(request.parent)
        elif isinstance(request, m.Mkdir) and isinstance(answer, m.Entry):
            self._directories.made_directory(answer.inode.ino)
        return answer

    async def _mutate(self, op: m.Op, request: Message, reply: type[M]) -> M:
        (answer,) = await self.mutate_together(op, (request,), reply)
        if isinstance(answer, ShoalError):
            raise answer
        return answer

    async def mutate_together(self, op: m.Op, requests: Sequence[Message], reply: type[M]) -> list[M | ShoalError]:
        """Apply mutations of different names and inodes in one request, at most CHANGES_TOGETHER_MAX. Returns for each
        the reply or the error. Pending files that matter to them must be committed already. The cache is corrected
        before this returns, and before it raises Cancelled."""

        def doubt() -> None:
            for request in requests:
                self._doubt(request)

        with self.cache.asking() as asking, self.creates.changing(requests):
            try:
                answers, directories = await self._session.change(op, requests, reply, doubt)
                found: list[tuple[Effects, bool]] = []
                for request, (answer, leased) in zip(requests, answers, strict=True):
                    if isinstance(answer, ShoalError):
                        self._doubt(request, answer)
                    else:
                        found.append((effects(request, answer), leased))
                self._learn_effects(asking, found, directories)
                if op == m.Op.CREATE:
                    for answer, leased in answers:
                        if leased and isinstance(answer, m.Created) and answer.created:
                            self.cache.learn_write(asking, answer.inode.ino)
            except BaseException:
                doubt()  # also if the replies could not be processed
                raise
            return [answer for answer, _ in answers]

    def _learn_effects(self, asking: Asking, found: list[tuple[Effects, bool]], directories: Iterable[m.Inode]) -> None:
        """Invalidate what mutations of this mount have changed, and cache what their own replies contain, which is
        newer."""
        stale = {ino for one, _ in found for ino in one.stale}
        names = {name: ino for one, _ in found for name, ino in one.names.items()}
        self.cache.answered(asking)
        self.cache.drop(names, stale.union(inode.ino for one, _ in found for inode in one.updated))
        for (directory, name), ino in names.items():
            if not isinstance(ino, Unknown):
                self.cache.moved_name(asking, directory, name, ino)
        for one, leased in found:
            for inode in one.updated:
                if leased and inode.ino not in stale:
                    self._learn(asking, inode)
        for changed in directories:
            if changed.ino in stale:
                self._learn(asking, changed)

    def _doubt(self, request: Message, error: ShoalError | None = None) -> None:
        """Invalidate what this mutation may have changed, because it is unknown whether it was applied. From now on it
        will not be applied, or it was applied already, or this is called again. (If no task waits for it any more, it
        may be applied after newer replies were cached.)

        After a PosixError it was not applied, so the names in the kernel are still valid. Invalidating them would harm
        users who have mounted something below: the kernel detaches a mount from a name that it has to look up again.
        """
        names, inodes = doubtful(request)
        known = (self.cache.name(*name) for name in names)
        inodes.update(InodeId(ino) for ino in known if isinstance(ino, int))
        self.cache.drop(names, inodes)
        for ino in inodes:
            self._kernel.forget_attributes(ino)
        if names and not isinstance(error, PosixError):
            self._kernel.forget_names()

    # --- dropping ----------------------------------------------------------------------------------------------------

    async def handle_invalidate(self, call: Call, request: m.Invalidate, payload: memoryview) -> m.Invalidated:
        """The leader recalls leases. Replies when neither this mount nor the kernel uses the named data any more."""
        if not self._begun.is_set() or request.session != self.session:
            return m.Invalidated()  # nothing of an earlier session is cached
        if request.everything:
            self.drop_everything()
            await self._invalidate_listed_names()
            return m.Invalidated()
        for directory in {*request.directories, *request.inodes, *(parent for parent, _ in request.names)}:
            self._native.revoke(directory)
        concerned = tuple(ino for ino in request.inodes if self._handles.holders(ino))
        waiting = [ino for ino in concerned if self._handles.has_waiting_write(ino)]
        concerned = tuple(ino for ino in concerned if ino not in waiting)
        self.cache.drop(request.names, request.inodes, request.directories)
        listed = {directory for directory, _ in request.names}.union(request.directories)
        if listed:
            self._kernel.forget_names()
        for ino in request.inodes:
            self._kernel.forget_attributes(ino)
        for ino in waiting:
            self._kernel.forget_pages(ino)  # once they are unlocked; that may need an acknowledgement like this one
        if concerned:
            await self._kernel.drop_pages(concerned)
        if listed:
            await self._invalidate_listed_names(listed)
        # Last, in the step in which the reply is sent, so that a release that follows is sent after it.
        opens = tuple(ino for ino in request.inodes if self._handles.holders(ino))
        self._handles.registered.update(opens)
        self._kernel.recalled(opens)
        return m.Invalidated(opens)

    async def _invalidate_listed_names(self, directories: Collection[InodeId] | None = None) -> None:
        """Names were invalidated here and in the kernel. Do the same for names that the kernel has processed since,
        from listings that were sent before."""
        within_s = min(TAKEN_IN_S, self._session.ttl_ms * WRITE_BACK_TTLS / 1000)  # or the leader fences this mount
        if await self.listings_in_flight.settle(directories, within_s):
            self._kernel.forget_names()

    def drop_everything(self) -> None:
        """The leases have ended, or may have."""
        self._native.revoke(None)
        self._valid = False
        inodes = self.cache.inodes()
        self.cache.drop_all()
        self._kernel.forget_names()
        for ino in inodes:
            self._kernel.forget_attributes(ino)
        for ino in self._handles.open_inodes():
            self._kernel.forget_pages(ino)

    def session_lost(self) -> None:
        """There is a new session, which has no leases."""
        self.drop_everything()
        self.write_leases.lost()
        self.creates.forget_all()

    async def meet_new_leader(self) -> None:
        """The new leader does not know what an earlier one has leased."""
        self.drop_everything()
        await trio.lowlevel.checkpoint()
        await self._invalidate_listed_names()
        self.write_leases.meet_new_leader()
        self._handles.registered.update(self._handles.reported())  # the report to the leader contains them


def _reshapes(request: m.Allocate | m.CloneRange | m.SetAttr) -> bool:
    """Whether the request changes the content of a file by a command of its own."""
    return not isinstance(request, m.SetAttr) or request.size_bytes is not None
