"""CacheListener: keeps the requests of the metadata cache in order with the changes that are not committed yet."""

import errno
from collections.abc import Iterable
from typing import Final, cast

import trio

from shoalfs.base.errors import PosixError, ShoalError, StaleReceipt
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import EXACT_STAT_MS
from shoalfs.base.method import Message
from shoalfs.base.tally import Counting
from shoalfs.fs.base.settings import Deferred
from shoalfs.fs.data.commit_lock import HeldUp, concerns_one_file
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import Unknown
from shoalfs.fs.meta.op_effects import doubtful
from shoalfs.fs.pending.calls.native_creates import NativeCreates
from shoalfs.fs.pending.closing.closed_files import ClosedFiles
from shoalfs.fs.pending.ownership.ownership import Ownership
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.mds import messages as m

_MAY_BE_STEPS: Final = frozenset({m.Mkdir, m.Symlink, m.Link, m.Unlink, m.Rmdir, m.Rename})


class CacheListener:
    """See :class:`~shoalfs.fs.meta.metadata_cache.Listener`."""

    def __init__(
        self,
        core: Core,
        sender: QueueSender,
        commits: Commits,
        own: Ownership,
        closes: ClosedFiles,
        native: NativeCreates,
    ) -> None:
        self._defers = core.settings.defers
        self._cache = core.cache
        self._metadata = core.metadata
        self._files = core.files
        self._releases = core.releases
        self._sender = sender
        self._queue = sender.queue
        self._commits = commits
        self._closes = closes
        self._directories = own.directories
        self._times = sender.times
        self._view = own.view
        self._native = native
        self._claims = own.claims

    def view(self, inode: m.Inode) -> m.Inode:
        return self._native.view(inode)

    def peek(self, inode: m.Inode) -> m.Inode:
        """As :meth:`view`, without taking over the native extension's files."""
        return self._view.with_own_changes(inode)

    def shown(self, inode: m.Inode) -> m.Inode:
        return self._queue.shown(inode)

    def claimed(self, directory: InodeId, name: bytes) -> InodeId | Unknown | None:
        return self._claims.name(directory, name)

    def own_entries(self, directory: InodeId) -> int | None:
        return self._commits.own_entries(directory)

    def may_exist(self, directory: InodeId, name: bytes) -> None:
        self._native.may_exist(directory, name)

    def revoke(self, directory: InodeId | None) -> None:
        self._native.revoke(directory)

    def revoke_each(self, inos: Iterable[InodeId]) -> None:
        self._native.revoke_each(inos)

    def limit_buffers(self) -> None:
        self._native.limit()

    def keep_times(self, inode: m.Inode) -> None:
        self._times.keep_times(inode)

    async def wait_closed(self, ino: InodeId) -> None:
        await self._closes.wait_for(ino)

    async def report_removals(self) -> None:
        await self._commits.commit_steps()
        await self._releases.wait_sent()

    async def wait_batch(self) -> None:
        with trio.move_on_after(EXACT_STAT_MS / 1000):
            await self._sender.wait_reply()

    async def settle(self, request: object) -> None:
        await self._commits.settle(request)

    async def mutate[M: Message](self, op: m.Op, request: Message, reply: type[M], session: SessionId) -> M:
        with self._at_leader(request):
            if isinstance(request, m.CommitInline | m.CommitExtents):
                request = self._times.with_kept_time(request)
            try:
                if (committed := await self._commit_earlier(request)) is not None:
                    return cast("M", committed)
            except ShoalError as error:
                if self._sender.is_holding_up(error) and _would_drop_writes(request, error):
                    raise HeldUp(error.errno, f"an earlier change cannot be committed: {error}") from error
                raise
            if isinstance(request, m.Allocate | m.CloneRange | m.SetAttr) and _reshapes(request):
                self._times.written(request.ino)
            if isinstance(request, m.CommitInline | m.CommitExtents):
                request = self._times.with_kept_time(request)  # the creation of its file may have left times to keep
            elif self._files.fence.is_up and not session:  # a request with a session cannot follow a loss
                self._files.fence.check_call()
            answer = await self._send(op, request, reply, session)
            if self._defers(Deferred.OPEN_FILES):
                if isinstance(request, m.Create) and isinstance(answer, m.Created) and answer.created:
                    self._directories.made(request.parent)
                elif isinstance(request, m.Mkdir) and isinstance(answer, m.Entry):
                    self._directories.made_directory(answer.inode.ino)
            self._done_at_leader(request)
            return answer

    def _at_leader(self, request: Message) -> Counting:
        """Return a context for a request to the leader: within it, no step builds on the inodes that may change."""
        names, inodes = doubtful(request)
        for name in names:
            if isinstance(ino := self._view.name(name), int):
                inodes.add(InodeId(ino))
        self._cache.shared.claims.end(names)
        return self._view.at_leader.during(inodes)

    def _done_at_leader(self, request: Message) -> None:
        """The request has succeeded. If a step could have done that, it counts towards a lease."""
        if self._defers(Deferred.NAMES) and type(request) in _MAY_BE_STEPS:
            for directory in dict(m.names_of(request)):
                self._directories.made(directory)

    async def _send[M: Message](self, op: m.Op, request: Message, reply: type[M], session: SessionId) -> M:
        """A removed file counts in quotas until the leader hears of its close. So a change that a quota refuses is sent
        again if closes were on their way."""
        batches = self._releases.batches
        (answer,) = await self._metadata.mutate_together(op, (request,), reply, session)
        if isinstance(answer, PosixError) and answer.errno == errno.EDQUOT:
            await self._releases.wait_sent()
            if self._releases.batches != batches:
                (answer,) = await self._metadata.mutate_together(op, (request,), reply, session)
        if isinstance(answer, ShoalError):
            raise answer
        return answer

    async def _commit_earlier(self, request: Message) -> m.Committed | m.Progress | None:
        """Commit all earlier closes and steps, and the open files that matter to the request. Returns its reply if it
        has travelled with them. A change of names or attributes fails if they are lost meanwhile."""
        if isinstance(request, m.CommitInline | m.CommitExtents | m.SetAttr) and request.ino in self._closes.inodes:
            return await self._closes.send(request)  # the close has the file's lock, so this is its commit
        if isinstance(request, m.CommitInline | m.CommitExtents) and request.ino in self._queue.files:
            committed = await self._commits.commit_with_bytes(request)
            if committed is not None:
                self._native.describe_again(
                    committed.inode.parent
                )  # the commit has invalidated the directory's attributes
                return committed
        is_pending = isinstance(request, m.CommitExtents) and request.ino in self._queue.files
        made = self._cache.inode(request.ino) if isinstance(request, m.CommitExtents) and is_pending else None
        losses, footprint = self._sender.losses.count, m.FOOTPRINT_OF.get(type(request))
        effect = m.Effect.NONE if footprint is None else footprint.effect
        await self._commits.settle(request)
        if effect is not m.Effect.NONE:
            await self._commits.commit_queue()
        if effect not in (m.Effect.NONE, m.Effect.CONTENTS):
            self._sender.losses.check_since(losses)
        if made is not None and (cached := self._cache.inode(made.ino)) is not None and cached.pool != made.pool:
            raise StaleReceipt("the file was made in another pool than its directory's, which is being removed")
        return None


def _would_drop_writes(request: Message, error: ShoalError) -> bool:
    """Whether the file could drop writes if it took this error for its own: it would count as refused, or its appends
    as perhaps applied."""
    if not isinstance(request, m.CommitInline | m.CommitExtents):
        return isinstance(request, m.SetAttr) and request.size_bytes == 0 and concerns_one_file(error)  # for O_TRUNC
    leaves_inode = isinstance(request, m.CommitExtents) and request.inline_version is not None  # also by an append
    return request.append or leaves_inode or concerns_one_file(error)


def _reshapes(request: m.Allocate | m.CloneRange | m.SetAttr) -> bool:
    """Whether the request changes the content of a file by a command of its own, and dates it."""
    return not isinstance(request, m.SetAttr) or (request.size_bytes is not None and request.mtime_ns in (None, m.NOW))
