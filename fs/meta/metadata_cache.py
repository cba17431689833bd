"""MetadataCache: the metadata session of a mount, with a cache of names and inodes under leases.

The rest of the mount reaches the leader through this class (:class:`~shoalfs.fs.base.interfaces.Metadata`). It keeps
three rules:

* A reply that comes with a lease is cached, unless a recall has overtaken it.
* Each mutation of this mount corrects the cache before it returns.
* When the leader recalls what another client is about to change, that is invalidated here and in the kernel
  **before** the recall is acknowledged.

**Fencing.** Cached data is used while the lease clock runs (``leased_until`` of the session). When the clock has run
out, everything is invalidated, and requests wait until the leader is reached again. The kernel may cache a name or an
attribute only for the time that the clock has left, so a mount whose process is stopped is fenced as well.
"""

import itertools
import logging
import secrets
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import cached_property
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

import msgspec
import trio

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.forwarding import forwarded
from shoalfs.base.ids import NO_SESSION, InodeId, SessionId
from shoalfs.base.limits import LEASES_PER_SESSION_MAX, READDIR_ENTRIES_MAX, WRITE_BACK_TTLS
from shoalfs.base.method import Message, Method
from shoalfs.base.snapshot_numbers import is_list
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.changing_files import ChangingFiles
from shoalfs.fs.meta.contended_files import ContendedFiles
from shoalfs.fs.meta.early_claims import EarlyClaims
from shoalfs.fs.meta.held_claims import HeldClaim
from shoalfs.fs.meta.invalidation import Names, Recalls
from shoalfs.fs.meta.kept_names import KeptNames
from shoalfs.fs.meta.lease_table import Asking, LeaseCache, Name, Unknown
from shoalfs.fs.meta.listed_entries import ListedEntries
from shoalfs.fs.meta.moved_names import MovedNames
from shoalfs.fs.meta.op_effects import CHANGES_ATTRIBUTES, Effects, added_entries, doubtful, effects
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.reader_leases import MissedReply, ReaderLeases
from shoalfs.fs.meta.replies_in_flight import Overtaken
from shoalfs.fs.meta.shared_view import SharedView
from shoalfs.fs.meta.snapshot_views import SnapshotViews
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import MdsClient
from shoalfs.transport.rpc.server import Reply

log = logging.getLogger("shoal.fs.metadata_cache")


LEASES_MANY: Final = LEASES_PER_SESSION_MAX // 2  # with fewer leases, none is recalled for being old
_USED_MAX: Final = 10_000  # inodes in one renewal, about 60 KB
_OVERTAKEN_MAX = 5  # requests; then others change the directory all the time, and any reply is as good
_LOOK_S = 0.1  # the pause while the leases are about to expire, or replies and names need it
_IDLE_LOOK_S = 0.5  # the longest delay before the native extension learns of a renewal
_LOOKS_PER_LEASE = 10
_NAMES_PER_PAGE = 4_096
_NAMES = msgspec.msgpack.Decoder(list[tuple[int, bytes, InodeId]])  # the payload of a Listing


class FetchedFile(NamedTuple):
    """All that an open of a file would fetch, for its data version. ``inode`` is None if the file was not fetched."""

    inode: m.Inode | None
    data: bytes
    extents: tuple[m.Extent, ...]
    came_with_name: bool = False


class Listener(Protocol):
    """The changes that this mount has not committed yet (`fs/pending/cache_listener.py`)."""

    def view(self, inode: m.Inode, /) -> m.Inode:
        """The attributes with all those changes."""

    def shown(self, inode: m.Inode, /) -> m.Inode:
        """As :meth:`view`, but a directory is without the files that are still being created in it."""

    def claimed(self, directory: InodeId, name: bytes, /) -> InodeId | Unknown | None:
        """Return where a name leads that this mount has claimed in a shared directory."""

    def own_entries(self, directory: InodeId, /) -> int | None:
        """Return how many entries a shared directory has gained by uncommitted changes. None: some are in flight."""

    async def wait_batch(self) -> None:
        """Wait for the reply to those in flight, for EXACT_STAT_MS at most: it may depend on a dead mount."""

    async def settle(self, request: object, /) -> None:
        """Commit those that matter to the request. Raises ShoalError."""

    async def mutate[M: Message](self, op: m.Op, request: Message, reply: type[M], session: SessionId) -> M:
        """Apply the mutation with :meth:`MetadataCache.mutate_together`, after those that must precede it."""

    def may_exist(self, directory: InodeId, name: bytes, /) -> None:
        """A mutation is about to make or change this name."""

    async def wait_closed(self, ino: InodeId, /) -> None:
        """See :class:`~shoalfs.fs.base.interfaces.Metadata`."""

    async def report_removals(self) -> None:
        """See :class:`~shoalfs.fs.base.interfaces.Metadata`."""

    def keep_times(self, inode: m.Inode, /) -> None:
        """See :class:`~shoalfs.fs.base.interfaces.Metadata`."""

    def limit_buffers(self) -> None:
        """See :class:`~shoalfs.fs.base.interfaces.Metadata`."""

    def revoke(self, directory: InodeId | None, /) -> None:
        """Leases on the directory (None: on all) are about to end."""


class CacheCalls(NamedTuple):
    """What the cache needs of the parts above it, and of the native extension."""

    listener: Callable[[], Listener]  # returns the listener, which is built on the cache
    looked_up: Callable[[m.Lookup, m.LookedUp], None]  # gets each name that had to be requested, and the result
    # The outcome of an operation that the mount's previous process has applied for the current request, if any.
    applied_before: Callable[[int], bytes | None]
    before_recall: Callable[[], None]  # the extension's records are about to end, with the reads that they show
    after_recall: Callable[[m.Invalidate | None], None]  # these copies have just ended; None: all
    missed_reply: MissedReply
    loaded_in: Callable[[InodeId], int]  # how many of its files the extension has loaded


class MetadataCache:
    """Answers from the cache what is leased, and sends all else to the leader. :meth:`run` must be running."""

    session: SessionId = forwarded("_session.session")
    map: m.ClusterMap = forwarded("_session.map")
    voters: int = forwarded("_session.voters")
    room: m.Room = forwarded("_session.room")
    wait_closed: Callable[[InodeId], Coroutine[Any, Any, None]] = forwarded("_listener.wait_closed")
    report_removals: Callable[[], Coroutine[Any, Any, None]] = forwarded("_listener.report_removals")
    keep_times: Callable[[m.Inode], None] = forwarded("_listener.keep_times")
    limit_buffers: Callable[[], None] = forwarded("_listener.limit_buffers")
    view: Callable[[m.Inode], m.Inode] = forwarded("_listener.view")
    shown: Callable[[m.Inode], m.Inode] = forwarded("_listener.shown")

    def __init__(
        self,
        session: MdsClient,
        cache: LeaseCache,
        handles: OpenHandles,
        changing: ChangingFiles,
        above: CacheCalls,
        clock: Callable[[], float],
    ) -> None:
        self.outages, self.renew_soon = session.outages, session.renew_soon
        self.refresh_map, self.chunk_sequence = session.refresh_map, session.chunk_sequence
        self.now_ns = session.clock.now_ns
        session.clock.follow(handles.native.set_clock)
        self._views = SnapshotViews()
        self.hits = 0  # requests answered from the cache
        self.replies = changing.replies
        self.recalls = Recalls(
            cache, handles, changing.kernel, self.replies, changing.recalled, above.before_recall, above.after_recall
        )
        # Whether writes to the file need not be committed at once: the leader recalls the lease before others see it.
        self.has_write_lease: Callable[[InodeId], bool] = cache.writes.__contains__
        self.cached_name = cache.name
        self._entries = ListedEntries(cache, self._may_keep, self.offer_bare)
        self._session = session
        self._cache = cache
        self._handles = handles
        self._changing = changing
        self._kernel = changing.kernel
        self._get_listener = above.listener
        self._looked_up = above.looked_up
        self._applied_before = above.applied_before
        self._clock = clock
        self._used: set[InodeId] = set()
        self._valid = False  # Invariant: if False, nothing is kept, here or in the kernel
        self.readers = ReaderLeases(session, cache, self.left_s, above.missed_reply)
        self.moved = MovedNames(self.known, self.left_s, clock)
        self.kept = KeptNames(cache, handles, self.replies.names.may_have_in, above.loaded_in, clock)
        self.early = EarlyClaims()
        self.next_serial = itertools.count(1 + secrets.randbits(62)).__next__  # an earlier process may have had claims
        self.contended = ContendedFiles(clock)
        self.shared = SharedView(cache.shared, self.left_s, lambda: session.has_doubtful, self._own_entries, clock)
        self._asking_to_write: dict[InodeId, trio.Event] = {}
        # Encloses the wait in which the names of a recall leave the kernel's cache.
        self.ending_names: Callable[[Names], AbstractAsyncContextManager[object]] = nullcontext

    @cached_property
    def _listener(self) -> Listener:
        return self._get_listener()

    def _own_entries(self, directory: InodeId) -> int | None:
        return self._listener.own_entries(directory)

    # --- the lease clock ---------------------------------------------------------------------------------------------

    def left_s(self) -> float:
        """How long leases are still valid."""
        return max(0.0, self._session.leased_until - self._clock())

    async def run(self) -> None:
        """Watch the lease clock until cancelled, and drop everything when it runs out."""
        while True:
            left_s = self.left_s()
            self._handles.native.believe_until(self._session.leased_until)
            if left_s:
                self._valid = True
            elif self._valid:
                log.warning("leases expired without contact to the metadata service: all caches are dropped")
                self.drop_everything()
            has_work = await self.replies.repeat_invalidations(_LOOK_S) or self.replies.names.timeout_s
            self.replies.names.tick()
            pause_s = _LOOK_S if has_work else min(max(left_s / _LOOKS_PER_LEASE, _LOOK_S), _IDLE_LOOK_S)
            due_s = trio.current_time() + (min(left_s, pause_s) or _LOOK_S)
            if await self.replies.wait_overtaken(due_s):
                await trio.sleep_until(min(due_s, trio.current_time() + _LOOK_S))

    # --- reading -----------------------------------------------------------------------------------------------------

    async def read[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> Reply[A]:
        """Send a request to the leader, whatever is cached. As :meth:`MdsClient.read`."""
        await self._listener.settle(request)
        return await self._session.read(method, request)

    def known(self, ino: InodeId) -> m.Inode | None:
        """Return the inode with this mount's uncommitted changes, if it is cached and its lease is valid; else None."""
        if (inode := self._cache.inode(ino)) is None or not self.left_s():
            return None
        if len(self._cache.cached) > LEASES_MANY and len(self._used) < _USED_MAX:
            self._used.add(ino)
        return self._listener.view(inode)

    def take_used(self) -> tuple[InodeId, ...]:
        """Return the inodes that were used since the last call.

        They travel with the next renewal: the leader decides which leases are old, and does not see uses of the cache.
        """
        used, self._used = self._used, set()
        return tuple(used)

    def keeps_name(self, directory: InodeId, name: bytes, ino: InodeId | None) -> bool:
        """Whether it is cached that the name leads to ``ino`` (None: that it does not exist)."""
        return self._cache.name(directory, name) == ino

    async def lookup(
        self, who: m.Credentials, parent: InodeId, name: bytes, *, with_content: bool = False
    ) -> m.Inode | None:
        """Return the inode of a name, from the cache or the leader; None if there is no such name. Raises ShoalError.

        For a cached name the search permission is not checked again: the kernel has checked it with leased attributes.
        Size and times of an inode that is not leased may be outdated.
        """
        if self.left_s():
            ino = self._cache.name(parent, name)
            if isinstance(ino, Unknown):
                ino = self._cache.shared.name(parent, name) or self._listener.claimed(parent, name)
            if ino is None:
                self.hits += 1
                return None
            inode = None if isinstance(ino, Unknown) else self.known(ino) or self.shared.directory(ino)
            if inode is not None:
                self.hits += 1
                return inode
        with self._cache.ask() as asking:
            request = m.Lookup(who, parent, name, self.session, with_content)
            if (
                parent in self._cache.shared.claimable
                and self.early.is_wanted(parent)
                and self._may_claim(parent, name)
            ):
                request = msgspec.structs.replace(request, claim=self.next_serial(), spent=self._spent(parent, name))
            found = (await self.read_in_session(m.LOOKUP, request)).body
            if found.inode is not None and is_list(parent):
                self.enter_snapshot(found.inode.ino, found.inode.atime_ns)
            self._cache.shared.note(
                parent, is_shared=found.is_shared, shares_subdirectories=found.shares_subdirectories
            )
            if found.name_leased:
                self._cache.learn_name(asking, parent, name, None if found.inode is None else found.inode.ino)
            if found.leased and found.inode is not None:
                self._learn(asking, found.inode)
            if found.single_leased and found.inode is not None:
                self.shared.learn_name(asking, parent, name, found.inode.ino)
            if found.rights_leased and found.inode is not None:
                self.shared.learn(asking, found.inode, is_whole=found.inode.is_file)
            if found.claimed_in is not None:
                self._cache.has_quotas = found.has_quotas
                claim = HeldClaim(request.claim, found.claimed_in, self._clock())
                self._learn_claim(asking, (parent, name), claim, found.times_ns)
        if found.inode is None and found.is_shared:
            self.early.missing(parent)
        self._looked_up(request, found)
        if found.inode is not None and asking.is_overtaken(found.inode):
            return await self.getattr(found.inode.ino)
        return found.inode if found.inode is None else self._listener.view(found.inode)

    async def claim(self, who: m.Credentials, parent: InodeId, name: bytes, ino: InodeId | None) -> None:
        """Request a claim on a name on which no uncommitted change relies, if it leads to ``ino`` (None:
        nowhere). Raises ShoalError."""
        if not self._may_claim(parent, name):
            return
        wanted = m.ClaimedName(parent, name, ino or InodeId(0), self.next_serial())
        with self._cache.ask() as asking:
            request = m.Claim(who, self.session, wanted, spent=self._spent(parent, name))
            reply = (await self.read_in_session(m.CLAIM, request)).body
            self._cache.shared.note(parent, is_shared=reply.is_shared)
            if reply.directory is not None:
                self._cache.has_quotas = reply.has_quotas
                claim = HeldClaim(wanted.serial, reply.directory, self._clock(), ino=ino)
                self._learn_claim(asking, (parent, name), claim, reply.times_ns)

    def _may_claim(self, parent: InodeId, name: bytes) -> bool:
        claims = self._cache.shared.claims
        return claims.has_room and (parent, name) not in claims.held and not self._cache.is_stuck()

    def _spent(self, parent: InodeId, name: bytes) -> tuple[m.SpentClaim, ...]:
        """Return the ended claim on the name, which would be in the way of a new one. The request that carries it is
        sent after the commit of all that was changed under it."""
        ended = self._cache.shared.claims.ended.get((parent, name))
        return () if ended is None else (m.SpentClaim(ended.serial),)

    def _learn_claim(self, asking: Asking, name: Name, claim: HeldClaim, times_ns: tuple[int, int] | None) -> None:
        self.shared.learn_claim(asking, name, claim, times_ns)
        if self._cache.is_stuck():
            self._cache.shared.claims.end((name,))

    async def lookup_many(self, request: m.LookupMany) -> tuple[tuple[m.Found, ...], Buffer]:
        """Look up the first of the names, as many as fit one reply. Returns the answers and the payload.

        Raises ShoalError.
        """
        cache = self._cache
        with cache.ask() as asking:
            answer, payload = await self.readers.answer(request) or await self.read(m.LOOKUP_MANY, request)
            for (parent, name), item in zip(request.items, answer.items, strict=False):
                if item.name_leased:
                    cache.learn_name(asking, parent, name, None if item.inode is None else item.inode.ino)
            cache.learn_inodes(asking, [item.inode for item in answer.items if item.leased and item.inode is not None])
        return answer.items, payload

    async def getattr(
        self, ino: InodeId, *, may_lag: bool = False, counts_up: bool = False, is_exact: bool = False
    ) -> m.Inode:
        """Return an inode, from the cache or the leader. Raises ShoalError.

        If a change overtakes the reply, the request is repeated a few times. ``may_lag``: rather than wait for its
        own commits, the mount shows the cached size of a shared directory. ``counts_up``: see
        :meth:`SharedInodes.shown`. ``is_exact``: it does wait for them, and for those of other mounts, but briefly.
        """
        left, has_waited = _OVERTAKEN_MAX, False
        while True:
            known = self.known(ino) or self.shared.whole_file(ino)
            if known is not None:
                self.hits += 1
                return known
            with self._cache.ask() as asking:
                # If so, another open is likely to follow.
                was_opened = _closed_file(self._changing, self._handles, ino) is not None
                request = self._cache.shared.request(
                    ino, self.session, with_content=was_opened, may_lag=may_lag, goes_on=counts_up, is_exact=is_exact
                )
                entry = (await self.read_in_session(m.GETATTR, request)).body
                if entry.leased:
                    self._learn(asking, entry.inode)
                    content = entry.content if self._cache.inode(ino) is entry.inode else None
                    if content is not None and (file := _closed_file(self._changing, self._handles, ino)) is not None:
                        file.fetched(entry.inode, content.data, content.extents)
                elif entry.rights_leased:
                    self.shared.learn(asking, entry.inode, is_whole=entry.inode.is_file)
            left -= 1
            is_unsure = self.shared.is_size_unsure(request)
            if is_exact and self._own_entries(ino) is None and not has_waited:
                is_unsure = has_waited = True
                await self._listener.wait_batch()
            if not left or not (asking.is_overtaken(entry.inode) or is_unsure):
                inode = self._listener.view(entry.inode)
                return inode if entry.leased else self.shared.shown(inode, counts_up=counts_up)

    async def readdir(self, request: m.ReadDir) -> m.Listing:
        """Fetch a page of a listing, never from the cache, and cache the entries that are leased. Raises ShoalError."""
        if request.is_uncached:
            return (await self.read_in_session(m.READDIR, msgspec.structs.replace(request, session=self.session))).body
        with self._cache.ask() as asking:
            return await self._listed(asking, request)

    async def readdir_many(self, who: m.Credentials, inos: Sequence[InodeId]) -> Sequence[m.Listing | None]:
        """Fetch the first pages of these directories, as :class:`Listings` has them.

        Raises ShoalError: NotAllowed if the leader lists only one at a time for this client.
        """
        if len(inos) == 1:
            return [await self.readdir(m.ReadDir(who, inos[0], 0, READDIR_ENTRIES_MAX))]
        with self._cache.ask() as asking:
            reply = await self.read_in_session(m.READDIR_MANY, m.ReadDirMany(who, tuple(inos), self.session))
            for ino, listing in zip(inos, reply.body.items, strict=False):
                if listing is not None:
                    self._entries.learn(asking, ino, listing, is_first=True)
            return reply.body.items

    async def list_all(
        self, who: m.Credentials, directory: InodeId, count_max: int, start: int = 0
    ) -> AsyncGenerator[m.Listing]:
        """Yield the pages of a listing from the cookie ``start``, up to ``count_max`` entries. Raises ShoalError.

        If that is the whole directory, and it was leased all the time, all its names are known afterwards.
        """
        before, new = set(self._cache.names(directory)), dict[bytes, InodeId]()
        with self._cache.ask() as asking:
            cookie, count, leased = start, 0, not start
            while count < count_max:
                listing = await self._listed(asking, m.ReadDir(who, directory, cookie, READDIR_ENTRIES_MAX))
                leased = leased and listing.leased and not any(entry.damaged for entry in listing.entries)
                new.update((one.name, one.inode.ino) for one in listing.entries if one.name not in before)
                yield listing
                if listing.eof or not listing.entries:
                    if leased and listing.eof:
                        self._cache.learn_all(asking, directory)
                    self.kept.listed(directory, new)
                    return
                cookie = listing.entries[-1].cookie
                count += len(listing.entries)

    async def list_names(self, who: m.Credentials, directory: InodeId, count_max: int) -> None:
        """Learn all names of a directory without their inodes, unless it has more than ``count_max``, or keeps being
        changed. Raises ShoalError."""
        with self._cache.ask() as asking:
            cookie = count = unleased = 0
            while count < count_max and unleased <= _OVERTAKEN_MAX:
                request = m.ReadDir(who, directory, cookie, _NAMES_PER_PAGE, self.session, names_only=True)
                page, payload = await self.read_in_session(m.READDIR, request)
                unleased = 0 if page.leased else unleased + 1
                if page.leased:
                    rows = (
                        _NAMES.decode(payload) if payload else [(e.cookie, e.name, e.inode.ino) for e in page.entries]
                    )
                    self._cache.learn_names(asking, directory, [(name, ino) for _, name, ino in rows])
                    if page.eof:
                        self._cache.learn_all(asking, directory)
                    if page.eof or not rows:
                        return
                    cookie, count = rows[-1][0], count + len(rows)

    async def _listed(self, asking: Asking, request: m.ReadDir) -> m.Listing:
        listing = (await self.read_in_session(m.READDIR, msgspec.structs.replace(request, session=self.session))).body
        if listing.leased:
            self._cache.shared.note(request.ino, is_shared=False)
        self._entries.learn(asking, request.ino, listing, is_first=not request.cookie)
        return listing

    async def fetch_files(self, inos: tuple[InodeId, ...]) -> list[FetchedFile]:
        """Fetch the content of these files for later opens, as far as they can be leased. Raises ShoalError.

        There may be fewer results than files: then request the rest.
        """
        with self._cache.ask() as asking:
            reply = await self.read_in_session(m.FETCH_FILES, m.FetchFiles(self.session, inos))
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
        """Open a file at the leader, and record the leases in the reply. Raises ShoalError."""
        with self._cache.ask() as asking:
            reply = await self.read_in_session(m.OPEN, request)
            if reply.body.leased:
                self._learn(asking, reply.body.inode)
            if reply.body.write_leased:
                self._cache.learn_write(asking, request.ino)
            return reply

    def _learn(self, asking: Asking, inode: m.Inode) -> None:
        if self._may_keep(inode):
            self._cache.learn_inode(asking, inode)

    def _may_keep(self, inode: m.Inode) -> bool:
        """Whether the inode may be cached. One without a name is removed at its last close, without a recall. So it is
        cached only while it is open here and the leader, which leases it to no other client, knows that."""
        if inode.nlink and self._listener.shown(inode).nlink:
            return True
        return bool(self._handles.holders(inode.ino) and inode.ino in self._handles.registered)

    def offer_bare(self, *inos: InodeId) -> None:
        """Let the extension answer requests for the extended attributes of those inodes that are known to have none."""
        cached, shown = self._cache.inode, self._listener.shown
        self._handles.offer_bare([ino for ino in inos if (known := cached(ino)) and shown(known).is_bare])

    def offer_acl(self, ino: InodeId) -> None:
        """Let the native extension answer requests for the inode's access control list, while it has its attributes."""
        if (known := self._cache.inode(ino)) and not (shown := self._listener.shown(known)).is_bare:
            self._handles.native.offer_acl(self._handles.node_of(ino), shown.acl)

    def closed(self, ino: InodeId) -> None:
        """Give up the write lease of an inode whose last handle is closed.

        Steps that have changed the inode stay covered by the lease: its RELEASE and a recall wait for them, and a new
        leader learns of them.
        """
        known = self._cache.inode(ino)
        if known is not None and not known.nlink:
            self._cache.drop(inodes=(ino,))
        self._cache.drop_write(ino)
        # The reason may have been a full quota, and programs make room before they try again.
        if self._cache.has_quotas:
            self.contended.discard(ino)

    async def read_in_session[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> Reply[A]:
        """Send a read request, to a reader if possible. If the session has ended meanwhile, the request is sent again
        under the new session, which does no harm."""
        reading, key = self.replies.names.reading, object()
        if isinstance(request, (m.Lookup, m.ReadDir)):
            reading[key] = request.parent if isinstance(request, m.Lookup) else request.ino
        try:
            await self._listener.settle(request)
            if (reply := await self.readers.answer(request)) is not None:
                return reply
            try:
                return await self._session.read(method, request)
            except SessionGone:
                return await self._session.read(method, msgspec.structs.replace(request, session=self.session))
        finally:
            reading.pop(key, None)

    # --- write leases -------------------------------------------------------------------------------------------------

    async def request_write_lease(
        self,
        ino: InodeId,
        wanted: Callable[[], m.WantedRange | None] = lambda: None,
        on_range: Callable[[m.WriteLeased], None] = lambda answer: None,
        *,
        appends: bool = False,
        replaces: bool = False,
    ) -> None:
        """Request the write lease of a file that is open here, unless it was contended a moment ago.
        :meth:`has_write_lease` says whether it was granted. ``on_range`` is called if only the range is, which
        ``wanted`` returns when the request is sent. The flags are those of LeaseWrite. Raises ShoalError."""
        while (asked := self._asking_to_write.get(ino)) is not None:
            await asked.wait()  # another write has requested it; concurrent requests would disturb each other
        if self.has_write_lease(ino) or (appends and self.shared.rights_of(ino)) or self.contended.skips_request(ino):
            return
        if self._cache.is_stuck():
            return
        self._asking_to_write[ino] = answered = trio.Event()
        try:
            with self._cache.ask() as asking:
                request = m.LeaseWrite(self.session, ino, wanted(), appends=appends, replaces=replaces)
                answer = (await self.read_in_session(m.LEASE_WRITE, request)).body
                self.contended.discard(ino)
                self._cache.shared.note(ino, is_shared=answer.is_shared)
                self._cache.has_quotas = answer.has_quotas
                if self._handles.holders(ino):
                    self._handles.registered.add(ino)
                if answer.granted:
                    self._cache.learn_write(asking, ino)
                elif answer.end_bytes and asking.may_learn_write(ino):
                    on_range(answer)
                elif answer.rights_leased and answer.inode is not None:
                    self.shared.learn(asking, answer.inode)
                elif answer.through_ms:
                    self.contended.add(ino, answer.through_ms)
        finally:
            del self._asking_to_write[ino]
            answered.set()

    # --- changing ----------------------------------------------------------------------------------------------------

    async def mutate[M: Message](
        self, op: m.Op, request: Message, reply: type[M], session: SessionId = NO_SESSION
    ) -> M:
        """Have the leader apply one mutation, after the uncommitted changes that must precede it; return its reply.

        The cache is corrected before this returns or raises. :meth:`Metadata.mutate` describes the errors.
        """
        if (outcome := self._applied_before(op)) is not None:
            answer = msgspec.msgpack.decode(outcome, type=reply)
            found = effects(request, answer)  # others may have changed all that since, so nothing of it is cached
            self._cache.drop(found.names, {*found.stale, *(inode.ino for inode in found.updated)})
            return answer
        return await self._listener.mutate(op, request, reply, session)

    async def mutate_together[M: Message](
        self, op: m.Op, requests: Sequence[Message], reply: type[M], session: SessionId = NO_SESSION
    ) -> list[M | ShoalError]:
        """Apply mutations of different names and inodes in one request, at most CHANGES_TOGETHER_MAX. Returns for each
        the reply or the error. Pending files that matter to them must be committed already. The cache is corrected
        before this returns, and before it raises Cancelled."""

        def doubt() -> None:
            for request in requests:
                self.invalidate_doubtful(request)

        names, sizes, cache = list[Name](), list[Name](), self._cache
        for request in requests:
            names += m.names_of(request)
            if ino := getattr(request, "ino", None):
                sizes.append((ino, m.WHOLE_FILE))
        for name in names:
            self._listener.may_exist(*name)
        with cache.ask() as asking, cache.shared.change(names + sizes):
            try:
                sent_s = self._clock()
                answers, directories = await self._session.change(op, requests, reply, doubt, session)
                found: list[tuple[Effects, bool]] = []
                for request, (answer, leased) in zip(requests, answers, strict=True):
                    if isinstance(answer, ShoalError):
                        self.invalidate_doubtful(request, answer)
                    else:
                        found.append((effects(request, answer), leased))
                        for directory, entries in added_entries(request, answer) if names else ():
                            cache.shared.resized(directory, entries, sent_s)
                        self._note_change(found[-1][0])
                self._learn_effects(asking, found, directories)
                for answer, leased in answers:
                    if leased and op == m.Op.CREATE and isinstance(answer, m.Created) and answer.created:
                        cache.learn_write(asking, answer.inode.ino)
            except BaseException:
                doubt()  # also if the replies could not be processed
                raise
            finally:
                for request in requests:
                    if isinstance(request, CHANGES_ATTRIBUTES):
                        self._listener.revoke(request.ino)  # a directory may have been granted with its old ones
            return [answer for answer, _ in answers]

    def _note_change(self, done: Effects) -> None:
        """A change of names gives its directories the ctime of the inode that it concerns."""
        for directory in self._cache.shared.leased & done.stale if done.names and done.updated else ():
            self._cache.shared.changed(directory, done.updated[0].ctime_ns)

    def _learn_effects(self, asking: Asking, found: list[tuple[Effects, bool]], directories: Iterable[m.Inode]) -> None:
        """Invalidate what mutations of this mount have changed, and cache what their own replies contain, which is
        newer."""
        stale, updated, names = set[InodeId](), set[InodeId](), {}
        for one, _ in found:
            stale |= one.stale
            names.update(one.names)
            updated.update(map(attrgetter("ino"), one.updated))
        self._cache.answered(asking)
        self._cache.drop(names, stale | updated)
        for (directory, name), ino in names.items():
            if not isinstance(ino, Unknown):
                self._cache.moved_name(asking, directory, name, ino)
        for one, leased in found:
            for inode in one.updated:
                if leased and inode.ino not in stale:
                    self._learn(asking, inode)
        for changed in directories:
            if changed.ino in stale:
                self._learn(asking, changed)

    def invalidate_doubtful(self, request: Message, error: ShoalError | None = None) -> None:
        """Invalidate what this mutation may have changed, because it is unknown whether it was applied. From now on it
        will not be applied, or it was applied already, or this is called again. (If no task waits for it any more, it
        may be applied after newer replies were cached.)

        After a PosixError it was not applied, so the names in the kernel are still valid. Invalidating them would harm
        users who have mounted something below: the kernel detaches a mount from a name that it has to look up again.
        """
        names, inodes = doubtful(request)
        if not isinstance(error, PosixError):
            self._cache.directories.clear()  # its names may lead to inodes that are not known here
        known = (self._cache.name(*name) for name in names)
        inodes.update(InodeId(ino) for ino in known if isinstance(ino, int))
        self.recalls.drop(names, inodes, keeps_kernel_names=isinstance(error, PosixError))

    # --- dropping ----------------------------------------------------------------------------------------------------

    async def handle_invalidate(self, request: m.Invalidate) -> m.Invalidated:
        """Carry out the leader's recall: return only when neither this mount nor the kernel uses the named data."""
        if request.session != self.session:
            return m.Invalidated()  # nothing of an earlier session is cached
        if request.everything:
            self._session.is_fenced = True  # an eviction: with this reply, other clients get its locks
            await self._wait_for_replies(self.drop_everything(), None)
            return m.Invalidated()
        for directory in {*request.directories, *request.inodes, *dict(request.names)}:
            self._listener.revoke(directory)
        moved = self.moved.of(request.inodes)
        kept = self.kept.choose(request)
        if unused := self.kept.unused(request.directories):
            request = msgspec.structs.replace(request, names=(*request.names, *unused))
        overtaken = await self.recalls.recall(request, kept)
        if moved:
            self._kernel.forget_names()
        names: Names = [*request.names, *moved.values(), *((ino, None) for ino in {*request.directories} - {*kept})]
        async with self.ending_names(names):
            await self._wait_for_replies(overtaken, names)
        self.moved.ended(moved)
        # Last, in the step in which the reply is sent, so that a release that follows is sent after it.
        opens = tuple(filter(self._handles.holders, request.inodes))
        self._handles.registered.update(opens)
        return m.Invalidated(opens, kept, self.kept.named(kept), tuple(unused.values()))

    async def _wait_for_replies(self, overtaken: list[Overtaken], names: Names | None) -> None:
        """Wait for overtaken replies and expiring names, but not so long that the leader would fence this mount."""
        if not overtaken and not self.replies.names.timeout_s:
            return
        within_s, began_s = self._session.ttl_ms * WRITE_BACK_TTLS / 1000, trio.current_time()
        await self.replies.wait(overtaken, within_s)
        await self.replies.names.wait_out(names, began_s + within_s - trio.current_time())

    def enter_snapshot(self, top: InodeId, taken_ns: int) -> None:
        """Call this before reading a snapshot by its inode numbers, which a removed one may have had."""
        if self._views.is_reused(top, taken_ns):
            self.drop_everything()

    def drop_everything(self) -> list[Overtaken]:
        """Invalidate all caches, because the leases may have ended.

        Returns the replies still in flight to the kernel.
        """
        self._listener.revoke(None)
        self._valid = False
        return self.recalls.drop_all()

    def session_lost(self) -> None:
        """Forget all leases, also the write leases: the new session has none."""
        self.drop_everything()
        self._cache.writes.clear()
        self.contended.clear()

    async def meet_new_leader(self) -> None:
        """Invalidate all caches, because a new leader does not know what an earlier one has leased."""
        overtaken = self.drop_everything()
        await trio.lowlevel.checkpoint()
        await self._wait_for_replies(overtaken, None)


def _closed_file(changing: ChangingFiles, handles: OpenHandles, ino: InodeId) -> FileData | None:
    """Return the data of a file that was open here and has no uncommitted bytes; else None."""
    file = None if handles.is_held(ino) else changing.find(ino)
    return None if file is None or file.is_dirty else file
