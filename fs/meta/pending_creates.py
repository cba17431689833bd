"""PendingCreates: the pending files: created by programs on this mount, and not yet committed by the leader.

This mount has the write lease of their directories. The leader tells other clients nothing about the names in such a
directory before it has recalled the lease (docs/leases.md). So a new file gets one of the inode numbers that are
reserved for the session, and is committed at the first of these events:

* it is closed; then one request contains the file and its content;
* a request concerns its name or its number. Attributes and a new name in the same directory are only added to the
  pending file;
* another client accesses the directory;
* NEW_FILE_MS have passed.

It takes its turn among the mount's other changes of names (`fs/meta/step_list.py`).

**Invariant**: for each file here, this mount has the write lease of its directory, or is committing the file because
the lease was recalled, or has lost its session.

If the outcome of a request is unknown, it is repeated: creating the same file again sets its attributes again and
changes nothing else (`mds/ops/namespace/create.py`). But if the request contained the file's content, the file may have
been written to since. Then the file is created again without content, and its content is committed separately.
"""

import errno
import stat
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec
import trio

from shoalfs.fs.data.pending_writes import NOTHING, Held
from shoalfs.fs.meta.lease_table import UNKNOWN, Name, Unknown
from shoalfs.fs.meta.op_effects import names_of
from shoalfs.mds import messages as m
from shoalfs.transport.base.errors import BadMessage, PosixError, ShoalError
from shoalfs.transport.base.ids import InodeId
from shoalfs.transport.base.limits import TIME_NS_MIN

_SPECIAL: Final = stat.S_ISUID | stat.S_ISGID
_FOR_NOW: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EAGAIN})
"""The leader rejects the file for now. All other errors are final."""
_CHANGES_DIRECTORY: Final = m.SetAttr | m.SetXattr | m.RemoveXattr | m.ReadDir
"""Requests that affect who may create files in a directory, or with which attributes, or that list it."""


_NO_ATTRIBUTES: Final = m.NewAttributes()


@dataclass(slots=True, eq=False)
class _Pending:
    request: m.Create
    made_ns: int
    commit_ended: trio.Event | None = None  # set when the current request to commit it has ended
    sends_content: bool = False  # the current request contains its content
    was_sent: bool = False  # the leader may know it
    content_sent: bool = False  # the current request, or one that failed, contains its content


class PendingCreates:
    """``send`` sends the request for a file. Then ``committed``, with whether the request contained the content, or
    ``refused`` is called. At most NEW_FILES_MAX files."""

    def __init__(
        self,
        send: Callable[[m.Create], Awaitable[m.Created]],
        committed: Callable[[m.Create, bool], None],
        refused: Callable[[InodeId, ShoalError], None],
    ) -> None:
        self._send = send
        self._committed = committed
        self._refused = refused
        # Invariant: all three have the same files; no empty sets.
        self._files: dict[InodeId, _Pending] = {}
        self._by_name: dict[Name, InodeId] = {}
        self._in: dict[InodeId, dict[InodeId, None]] = {}
        self._changed_ns: dict[InodeId, int] = {}  # when these files last changed a directory of ``_in``

    def __len__(self) -> int:
        return len(self._files)

    def __contains__(self, ino: InodeId) -> bool:
        return ino in self._files

    def __iter__(self) -> Iterator[InodeId]:
        return iter(self._files)

    @property
    def directories(self) -> tuple[InodeId, ...]:
        """The directories that have pending files."""
        return tuple(self._in)

    def has_in(self, directory: InodeId) -> bool:
        return directory in self._in

    def made_in(self, directory: InodeId) -> tuple[InodeId, ...]:
        return tuple(self._in.get(directory, ()))

    def directory_of(self, ino: InodeId) -> InodeId | None:
        """The directory of a pending file; None if the file is not pending."""
        new = self._files.get(ino)
        return None if new is None else new.request.parent

    # --- making ------------------------------------------------------------------------------------------------------

    def make(self, directory: m.Inode, request: m.Create, ino: InodeId, now_ns: int) -> m.Inode:
        """Create a file with this number, as the leader would (`mds/model/inode.py`). :func:`can_be_made` must hold for
        the directory."""
        request = msgspec.structs.replace(request, ino=ino)
        self._files[ino] = _Pending(request, now_ns)
        self._by_name[request.parent, request.name] = ino
        self._in.setdefault(request.parent, {})[ino] = None
        self._changed_ns[request.parent] = max(now_ns, self._changed_ns.get(request.parent, now_ns))
        inode = m.new_inode(
            directory,
            ino=ino,
            mode=stat.S_IFREG | request.mode & ~request.umask & 0o7777,
            uid=request.who.uid,
            gid=request.who.gid,
            now_ns=now_ns,
            pool=directory.pool,
        )
        return inode if request.attributes is None else with_attributes(inode, request.attributes, now_ns)

    def set_attributes(self, request: m.SetAttr, now_ns: int) -> m.NewAttributes | None:
        """Set attributes that are committed with the file. The leader must allow the file's creator to set them
        (`mds/ops/namespace/create.py`). None: it would not, or that is uncertain."""
        new = self._files.get(request.ino)
        if new is None or new.commit_ended is not None or request.size_bytes is not None:
            return None
        maker = new.request.who
        asked = m.NewAttributes(request.mode, request.uid, request.gid, request.atime_ns, request.mtime_ns)
        if request.who.uid != maker.uid or asked == _NO_ATTRIBUTES or (request.mode or 0) & _SPECIAL:
            return None
        if m.NOW in (request.atime_ns, request.mtime_ns):
            return None  # the leader sets that time
        if maker.uid and (asked.uid not in (None, maker.uid) or asked.gid not in (None, maker.gid)):
            return None
        self._attach(new, asked, now_ns)
        return asked

    def settle_times(self, inode: m.Inode) -> bool:
        """A program gets the times of this file, so they are committed with it. False: the leader sets them."""
        new = self._files.get(inode.ino)
        if new is None or new.commit_ended is not None or new.content_sent:
            return False
        times = m.NewAttributes(atime_ns=inode.atime_ns, mtime_ns=inode.mtime_ns, ctime_ns=inode.ctime_ns)
        self._attach(new, times, inode.ctime_ns)
        return True

    def rename(self, ino: InodeId, name: bytes) -> bool:
        """Give the file another name in its directory, which must be free. False: the leader may know the file by its
        old name."""
        new = self._files.get(ino)
        if new is None or new.was_sent:
            return False
        del self._by_name[new.request.parent, new.request.name]
        new.request = msgspec.structs.replace(new.request, name=name)
        self._by_name[new.request.parent, name] = ino
        new.made_ns = max(new.made_ns, time.time_ns())
        self._changed_ns[new.request.parent] = new.made_ns
        return True

    def _attach(self, new: _Pending, asked: m.NewAttributes, now_ns: int) -> None:
        before = new.request.attributes
        if before is not None:
            fields = {name: value for name, value in msgspec.structs.asdict(asked).items() if value is not None}
            if before.ctime_ns is not None:
                fields.setdefault("ctime_ns", max(before.ctime_ns, now_ns))
            asked = msgspec.structs.replace(before, **fields)
        new.request = msgspec.structs.replace(new.request, attributes=asked)

    def written(self, ino: InodeId) -> None:
        """A program writes to the file: an mtime that was set before is no longer valid."""
        new = self._files.get(ino)
        if new is not None and new.request.attributes is not None and new.request.attributes.mtime_ns is not None:
            attributes = msgspec.structs.replace(new.request.attributes, mtime_ns=None, ctime_ns=None)
            new.request = msgspec.structs.replace(new.request, attributes=attributes)

    def dated(self, directory: InodeId) -> None:
        """The times of the directory include those of its pending files now."""
        self._changed_ns.pop(directory, None)

    def view(self, inode: m.Inode, count: int | None) -> m.Inode:
        """The attributes of a directory, including the effects of its pending files. ``count``: the number of its
        entries, if known. (While files are being committed ``inode`` may or may not include them.)"""
        new = self._in.get(inode.ino)
        if new is None:
            return inode
        newest_ns = self._changed_ns.get(inode.ino, TIME_NS_MIN)
        return msgspec.structs.replace(
            inode,
            size_bytes=inode.size_bytes + len(new) if count is None else count,
            mtime_ns=max(inode.mtime_ns, newest_ns),
            ctime_ns=max(inode.ctime_ns, newest_ns),
        )

    # --- committing --------------------------------------------------------------------------------------------------

    async def commit(self, ino: InodeId, held: Held = NOTHING) -> m.Created | None:
        """Commit the file with the content ``held``. None: it is committed already, or that is not possible with
        content (:meth:`can_fill`). Raises ShoalError. Cancelled: it will be sent again."""
        while (new := self._files.get(ino)) is not None and new.commit_ended is not None:
            await new.commit_ended.wait()
        if new is None or (held != NOTHING and new.content_sent):
            return None
        request = self.begin_commit(ino, held)
        result: m.Created | ShoalError | None = None
        try:
            result = await self._send(request)
        except ShoalError as error:
            result = error
            raise
        finally:
            self.end_commit(ino, result)
        return result

    def can_fill(self, ino: InodeId) -> bool:
        """Whether the file is pending, is not being committed, and was never sent with its content."""
        new = self._files.get(ino)
        return new is not None and new.commit_ended is None and not new.content_sent

    def begin_commit(self, ino: InodeId, held: Held = NOTHING) -> m.Create:
        """The request that commits the file, with the content ``held``. Content is allowed only if :meth:`can_fill`. No
        other task may be committing the file. :meth:`end_commit` must follow."""
        new = self._files[ino]
        assert new.commit_ended is None, ino
        new.commit_ended, new.was_sent = trio.Event(), True
        new.sends_content = held != NOTHING
        if not new.sends_content:
            return new.request
        assert not new.content_sent, ino
        new.content_sent = True
        return msgspec.structs.replace(new.request, **held._asdict())

    def end_commit(self, ino: InodeId, result: m.Created | ShoalError | None) -> None:
        """The request has ended. None: its outcome is unknown, and it will be repeated."""
        new = self._files.get(ino)
        if new is None or new.commit_ended is None:
            return  # the session has ended, and all pending files are lost
        ended, new.commit_ended = new.commit_ended, None
        ended.set()
        if isinstance(result, m.Created):
            self._forget(ino)
            self._committed(new.request, new.sends_content)
        elif result is not None and is_final(result):
            self._forget(ino)
            self._refused(ino, result)

    async def commit_all_in(self, directory: InodeId) -> None:
        """Commit every file that was created in the directory before this call. Raises as :meth:`commit_these`."""
        await self.commit_these(list(self.made_in(directory)))

    async def commit_all(self) -> None:
        await self.commit_these(list(self._files))

    def older(self, age_ms: int) -> list[InodeId]:
        """The pending files that are older than ``age_ms``."""
        made_ns = time.time_ns() - age_ms * 1_000_000
        return [ino for ino, new in self._files.items() if new.made_ns <= made_ns]

    async def commit_these(self, inos: list[InodeId]) -> None:
        """Commit these files together. A file that the leader rejects for good is lost, and calls on it fail. Raises
        the last of the other errors."""
        failures: list[ShoalError] = []

        async def commit(ino: InodeId) -> None:
            try:
                await self.commit(ino)
            except ShoalError as error:
                if not is_final(error):
                    failures.append(error)

        async with trio.open_nursery() as nursery:
            for ino in inos:
                nursery.start_soon(commit, ino)
        if failures:
            raise failures[-1]

    async def settle(self, request: Any, removed: InodeId | Unknown | None) -> None:
        """Commit all files that matter to this request, which removes the directory ``removed``, or a name of which
        nothing is known. Raises as :meth:`commit_these`."""
        if removed is UNKNOWN:
            await self.commit_all()
            return
        concerned = list(dict.fromkeys(self._concerned(request)))
        if isinstance(removed, int):
            concerned += self._in.get(removed, ())
        if concerned:
            await self.commit_these(concerned)

    def _concerned(self, request: Any) -> Iterator[InodeId]:
        for field in ("ino", "source"):
            ino = getattr(request, field, None)
            if ino in self._files:
                yield ino
            elif ino in self._in and isinstance(request, _CHANGES_DIRECTORY):
                yield from self._in[ino]
        for name in names_of(request):
            if name in self._by_name:
                yield self._by_name[name]

    def forget_all(self) -> None:
        """The session has ended: these files can never be committed."""
        for new in self._files.values():
            if new.commit_ended is not None:
                new.commit_ended.set()
        self._files.clear()
        self._by_name.clear()
        self._in.clear()
        self._changed_ns.clear()

    def _forget(self, ino: InodeId) -> None:
        new = self._files.pop(ino, None)
        if new is not None:
            del self._by_name[new.request.parent, new.request.name]
            siblings = self._in[new.request.parent]
            del siblings[ino]
            if not siblings:
                del self._in[new.request.parent]
                self.dated(new.request.parent)


def is_final(error: ShoalError) -> bool:
    """Whether the leader would refuse the same request again."""
    return isinstance(error, BadMessage) or (isinstance(error, PosixError) and error.errno not in _FOR_NOW)


def can_be_made(directory: m.Inode, mode: int, map_: m.ClusterMap) -> bool:
    """Whether this mount can determine all attributes of such a file. It cannot with an access control list to inherit,
    with a set-id bit, which some users may not set, or while the pool is being removed."""
    if directory.default_acl or (directory.mode | mode) & _SPECIAL:
        return False
    return not any(pool.closing_epoch and pool.id == directory.pool for pool in map_.pools)


def with_attributes(inode: m.Inode, asked: m.NewAttributes, now_ns: int) -> m.Inode:
    """The inode of a new file with these attributes."""
    fields = {name: value for name, value in msgspec.structs.asdict(asked).items() if value is not None}
    if asked.mode is not None:
        fields["mode"] = stat.S_IFMT(inode.mode) | asked.mode
    fields["ctime_ns"] = max(inode.ctime_ns, now_ns, asked.ctime_ns or 0)
    return msgspec.structs.replace(inode, **fields)


def bytes_of(request: m.CommitInline) -> Held | None:
    """The content of a file that was empty before this commit; None if it cannot be determined."""
    if request.append:
        return None
    data = bytearray()
    for patch in request.patches:
        data.extend(bytes(max(0, patch.offset_bytes - len(data))))
        data[patch.offset_bytes : patch.offset_bytes + len(patch.data)] = patch.data
    return Held(bytes(data)) if data else None
