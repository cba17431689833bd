"""PlainCommits: applies a step that the leader has refused for good, by the commands that a waiting call would send.

Leases decide the outcome of a step, so while its session lives, such a refusal is mostly a bug in the mount. Its call
has returned and its bytes are in memory, so the mount does not give up yet. The plain commands rely on no lease and no
prediction, and the leader checks them as any others. They never replace or remove what the step did not mean.

If the leader refuses the number of a new inode, it chooses another. Later steps that name the old number are refused in
their turn, and come here too. A descriptor that is still open on it gets ESTALE.

Other refusals:

* content or attributes in a CREATE, or any other step: separate commands. Bytes that do not fit into the inode go into
  a chunk;
* the number of a file that was never closed: its program gets EIO, and the queue goes on;
* the commit of a removed file that the leader has deleted: nothing is left to commit, and the queue goes on.

The entry is lost if its name leads to another file than the step means, if its grant is revoked, or if ids are mapped
and it is not for bytes. So is a commit that was a command of its own already, also under a number that was replaced,
and one that meets an exception three times.
"""

import errno
from collections import OrderedDict
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, LayoutConflict, PosixError, ShoalError
from shoalfs.base.ids import NO_SESSION, InodeId
from shoalfs.base.method import Message
from shoalfs.fs.meta.core import Core
from shoalfs.fs.pending.queue.change_queue import request_in
from shoalfs.fs.pending.queue.file_record import READY, Entry
from shoalfs.mds import messages as m
from shoalfs.mds.messages.new_files import NO_ATTRIBUTES

_RENUMBERED_MAX: Final = 65_536  # far more than the queue holds
_INODE_FIELDS: Final = ("ino", "parent", "new_parent")
_ANY_NUMBER: Final = InodeId(0)


class PlainCommits:
    """One call at a time, for the first entry of the queue. Its requests pass the queue and the caches."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._session = core.session
        self._under = NO_SESSION  # all commands of a step name the session that has accepted it
        self._renumbered: OrderedDict[InodeId, InodeId] = OrderedDict()

    async def apply(self, entry: Entry, refusal: ShoalError) -> m.Outcome:
        """The outcome that the step should have had. Raises ShoalError; a new file may then exist without content."""
        assert entry.step is not None
        self._under, request = self._session.session, request_in(entry.step)
        if self._session.ids.maps_ids and hasattr(request, "who"):
            raise refusal  # the step has mapped ids, which the leader would map again
        numbers = {name: self._number(getattr(request, name)) for name in _INODE_FIELDS if hasattr(request, name)}
        request = replace(request, **numbers)
        reply: m.Created | m.Progress | None = None
        try:
            if isinstance(request, m.Create):
                reply = m.Created(await self._create(entry, request), created=True)
            elif isinstance(request, m.CommitInline):
                await self._write(request)
            elif isinstance(request, m.CommitExtents):
                reply = await self._send(m.Op.COMMIT_EXTENTS, request, m.Progress)  # its close sends the rest
            else:
                await self._change(entry.step, request)
        finally:
            self._core.metadata.drop_everything()
        if reply is None:
            return m.Outcome(0)
        reply = replace(reply, inode=replace(reply.inode, ino=entry.ino))
        return m.Outcome(0, "", msgspec.Raw(msgspec.msgpack.encode(reply)))

    async def _create(self, entry: Entry, request: m.Create) -> m.Inode:
        empty = replace(request, exclusive=True, data=b"", extents=(), receipts=(), attributes=None)
        try:
            inode = (await self._send(m.Op.CREATE, empty, m.Created)).inode
        except BadMessage:
            if entry.state is not READY or entry.has_more:
                raise  # its bytes would follow under the old number
            await self._expect_unused(entry.ino)
            inode = (await self._send(m.Op.CREATE, replace(empty, ino=_ANY_NUMBER), m.Created)).inode
            self._renumber(entry.ino, inode.ino)
        ino, given = inode.ino, request.attributes or NO_ATTRIBUTES
        if ino != entry.ino:
            self._core.releases.add(ino)  # the leader counts the new inode as open
        if request.data:
            inode = await self._write(m.CommitInline(ino, (m.Patch(0, request.data),)))
        if request.extents or given.size_bytes:
            linking = m.CommitExtents(ino, request.extents, request.receipts, size_bytes=given.size_bytes)
            inode = await self._link(linking)
        attributes = m.SetAttr(request.who, ino, given.mode, given.uid, given.gid, None, given.atime_ns, given.mtime_ns)
        return inode if attributes.asks_nothing else (await self._send(m.Op.SETATTR, attributes, m.Entry)).inode

    async def _write(self, request: m.CommitInline) -> m.Inode:
        """Write into the inode, or into chunks if the bytes do not fit there after all."""
        try:
            return (await self._send(m.Op.COMMIT_INLINE, replace(request, is_promised=True), m.Committed)).inode
        except LayoutConflict:
            inode = await self._inode(request.ino)
        extents, receipts = list[m.Extent](), list[m.Receipt]()
        for patch in request.patches:
            stored = await self._core.files.writer.store(inode, 0, (memoryview(patch.data),), durable=True)
            extents.append(replace(stored.extent(len(patch.data)), offset_bytes=patch.offset_bytes))
            receipts += stored.receipts
        if request.replaces:
            truncation = m.SetAttr(m.ROOT_CREDENTIALS, inode.ino, size_bytes=0, by_handle=True)
            await self._send(m.Op.SETATTR, truncation, m.Entry)
        return await self._link(m.CommitExtents(inode.ino, (*extents,), (*receipts,), written_ns=request.written_ns))

    async def _link(self, request: m.CommitExtents) -> m.Inode:
        request = replace(request, is_promised=True)
        while True:
            result = (await self._send(m.Op.COMMIT_EXTENTS, request, m.Progress)).result(request)
            if isinstance(result, m.Committed):
                return result.inode
            request = result.rest

    async def _change(self, step: m.Step, request: Any) -> None:
        """Apply a change of names or attributes."""
        op = m.Op(step.op)
        if isinstance(request, m.Mkdir | m.Symlink):
            await self._expect_unused(step.ino)
            self._renumber(step.ino, (await self._send(op, request, m.Entry)).inode.ino)
            return
        if isinstance(request, m.Unlink | m.Rmdir | m.Rename):
            for (parent, name), meant in zip(m.names_of(request), (step.ino, step.replaced), strict=False):
                found = (await self._session.read(m.LOOKUP, m.Lookup(request.who, parent, name, self._under))).body
                if (found.inode.ino if found.inode else 0) != self._number(meant):
                    raise PosixError(errno.ESTALE, "another client has changed the name meanwhile")
        await self._send(op, request, Message)

    async def _expect_unused(self, ino: InodeId) -> None:
        """Check that no inode has this number: the leader would apply later steps to that inode.

        Raises PosixError(EEXIST) if one has.
        """
        try:
            await self._inode(ino)
        except PosixError as error:
            if error.errno != errno.ESTALE:
                raise
        else:
            raise PosixError(errno.EEXIST, f"inode {ino} exists under another name")

    def _renumber(self, old: InodeId, new: InodeId) -> None:
        self._renumbered[old] = new
        self._core.cache.drop_write(old)
        if len(self._renumbered) > _RENUMBERED_MAX:
            self._renumbered.popitem(last=False)

    def _number(self, ino: InodeId) -> InodeId:
        return self._renumbered.get(ino, ino)

    async def _inode(self, ino: InodeId) -> m.Inode:
        return (await self._session.read(m.GETATTR, m.GetAttr(ino, self._under))).body.inode

    async def _send[M: Message](self, op: m.Op, request: Message, reply: type[M]) -> M:
        ((answer, _),), _ = await self._session.change(op, (request,), reply, session=self._under)
        if isinstance(answer, ShoalError):
            raise answer
        return answer
