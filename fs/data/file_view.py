"""FileView: the state of one file on this mount, which is its committed state with uncommitted writes applied."""

from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.ids import ChunkId, InodeId
from shoalfs.fs.base.gather import all_of
from shoalfs.fs.chunks.chunk_writer import Unsynced
from shoalfs.fs.data.appends import Appends
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.committer import Committer
from shoalfs.fs.data.dirty_ranges import DirtyRanges
from shoalfs.fs.data.pending_writes import Backlog
from shoalfs.fs.data.read_merge import gaps_in, join
from shoalfs.mds.messages import Extent, Inode

YOUNG_BYTES_MAX: Final = 1 << 20
UNDURABLE_CHUNKS_MAX: Final = 65_536  # of one file; beyond, write-back syncs what it stores, to keep fsync short


class FileView:
    """The part of :class:`shoalfs.fs.data.file_data.FileData` that reads its state and takes over replies."""

    def __init__(self, contents: CommittedState, dirty: DirtyRanges, backlog: Backlog, committer: Committer) -> None:
        self._contents = contents
        self._dirty = dirty
        self._backlog = backlog
        self._committer = committer
        self._appends = Appends(contents, committer)
        self._written_ns = 0  # time of the last write here, by this machine's clock; 0: as in :attr:`committed_inode`

    @property
    def ino(self) -> InodeId:
        return self._contents.inode.ino

    @property
    def committed_inode(self) -> Inode:
        """The newest attributes received from the metadata service."""
        return self._contents.inode

    @property
    def inode(self) -> Inode:
        """The attributes with uncommitted writes of this mount applied."""
        inode = self._contents.inode
        if not self.is_dirty:
            return inode
        mtime_ns, ctime_ns = inode.mtime_ns, inode.ctime_ns
        if self._written_ns:
            # An mtime after the ctime was set by a program, and is valid until the next write.
            mtime_ns = max(inode.mtime_ns if inode.mtime_ns <= inode.ctime_ns else 0, self._written_ns)
            ctime_ns = max(inode.ctime_ns, self._written_ns)
        size_bytes = self.size_bytes
        used_bytes = min(size_bytes, inode.used_bytes + self._cost_bytes)
        return msgspec.structs.replace(
            inode, size_bytes=size_bytes, used_bytes=used_bytes, mtime_ns=mtime_ns, ctime_ns=ctime_ns
        )

    @property
    def is_young(self) -> bool:
        """Whether nothing of the file is committed and little was written."""
        return self._contents.inode.data_version == 1 and self.is_dirty and self.size_bytes <= YOUNG_BYTES_MAX

    @property
    def fits_inode(self) -> bool:
        return self.size_bytes <= self._contents.inode.inline_bytes_max

    @property
    def is_solid(self) -> bool:
        """Whether all its bytes are still dirty here, without holes."""
        size_bytes = self.size_bytes
        return sum(len(data) for _, data in self._dirty.read(0, size_bytes)) == size_bytes

    @property
    def dated_inode(self) -> Inode:
        """The committed attributes, but with the times of :attr:`inode`, and the space that a file without holes
        uses."""
        now = self.inode
        return msgspec.structs.replace(
            self._contents.inode, used_bytes=now.size_bytes, mtime_ns=now.mtime_ns, ctime_ns=now.ctime_ns
        )

    @property
    def size_bytes(self) -> int:
        return max(self._contents.inode.size_bytes, self._uncommitted_end_bytes)

    @property
    def _uncommitted_end_bytes(self) -> int:
        return max(self._dirty.end_bytes, self._backlog.end_bytes, self._appends.end_bytes)

    @property
    def _cost_bytes(self) -> int:
        """The memory that uncommitted bytes use."""
        return self._dirty.cost_bytes + self._backlog.cost_bytes + self._appends.cost_bytes

    @property
    def is_dirty(self) -> bool:
        """Whether there are uncommitted bytes here."""
        return bool(self._dirty or self._backlog or self._appends)

    @property
    def has_backlog(self) -> bool:
        return bool(self._backlog)

    @property
    def has_full_window(self) -> bool:
        """Whether the dirty bytes of a whole chunk are complete."""
        return bool(self._dirty.full)

    @property
    def needs_fsync(self) -> bool:
        """Whether something that this mount wrote may not be on disk yet."""
        return self.is_dirty or self._committer.is_undurable

    async def to_sync(self) -> dict[ChunkId, Unsynced]:
        """As :meth:`Committer.to_sync`."""
        return await self._committer.to_sync()

    def synced(self, chunks: Collection[ChunkId]) -> None:
        """These chunks are on disk; they may be of any files."""
        self._committer.synced([chunk for chunk in self._committer.undurable if chunk in chunks])

    def changed_elsewhere(self, inode: Inode) -> bool:
        """Whether ``inode``, from a reply, shows that other clients have changed the bytes."""
        known = self._contents.inode
        return inode.version > known.version and inode.data_version != known.data_version

    @property
    def is_mixed(self) -> bool:
        """Whether another client changed the file between changes of this mount: the kernel's pages may match
        neither."""
        return self._contents.mixed

    @property
    def has_own_pages(self) -> bool:
        """Whether each page that the kernel may have is of :attr:`committed_inode`, because this mount has written and
        committed all of the file."""
        return self._contents.is_own and not self._contents.mixed and not self.is_dirty

    @property
    def is_change_hidden(self) -> bool:
        """Whether another client has changed the bytes, and the attributes do not show it to the kernel."""
        return self._contents.before_hidden_change is not None

    def take_hidden_change(self) -> bool:
        """Whether the kernel's pages of this file must be invalidated now."""
        return self._contents.take_hidden_change()

    def pages_dropped(self) -> None:
        """The kernel has dropped all pages of this file."""
        self._contents.mixed = False

    @property
    def inline(self) -> bytes | None:
        """All bytes of a small file without changes here. None if they are unknown, or if the file has extents or ends
        with a hole."""
        contents = self._contents
        if not contents.is_inline or contents.inline is None or self.is_dirty:
            return None
        return contents.inline if len(contents.inline) == contents.inode.size_bytes else None

    @property
    def known_extents(self) -> tuple[Extent, ...]:
        """The extents of the committed file that are known here."""
        return tuple(self._contents.extents)

    def is_complete(self, inode: Inode) -> bool:
        """Whether everything is known that opening ``inode`` would fetch: for a small file, its bytes."""
        contents = self._contents
        return contents.inode.data_version == inode.data_version and (
            not contents.is_inline or contents.inline is not None
        )

    def refresh(self, inode: Inode, inline: Buffer | None = None) -> None:
        """Take over a reply to open or getattr, with the inline bytes if it has them. Cached content is kept if the
        data version is the same; dirty bytes are always kept."""
        self._contents.learn(inode, inline)

    def fetched(self, inode: Inode, inline: bytes, extents: tuple[Extent, ...]) -> None:
        """Take over the whole content of the file at ``inode.data_version``."""
        if self._contents.learn(inode, inline) and not self._contents.is_inline:
            self._contents.learn_page(inode, extents, 0, None)

    def attributes_set(self, inode: Inode, *, mtime: bool) -> Inode:
        """A program has set attributes (``mtime``: that one, too) of a file that the metadata service does not know
        yet. Returns the current ones."""
        self._contents.learn(inode)
        if mtime:
            self._written_ns = 0  # the program's time counts
        return self.inode

    def forget(self) -> None:
        """Invalidate what is cached of the committed bytes."""
        self._contents.forget()

    @property
    def _syncs_long(self) -> bool:
        """Whether so many committed chunks are not synced that an fsync would take long: store durably from now on."""
        return len(self._committer.undurable) >= UNDURABLE_CHUNKS_MAX

    async def _read_layers(self, start: int, end: int, committed: Callable[[int, int], Awaitable[Buffer]]) -> Buffer:
        """The bytes [start, end). ``committed`` reads what is not in memory; if it finds that the file was shortened
        meanwhile, there are fewer."""
        pieces, gaps = self._in_memory(start, end)
        written_end = self._uncommitted_end_bytes
        for (low, high), data in zip(gaps, await all_of([partial(committed, *gap) for gap in gaps]), strict=True):
            if data:
                pieces.append((low, data))
            if low + len(data) < high and high > written_end:
                end = max(low + len(data), written_end)  # only the last gap reaches beyond what was written here
        return join(start, end, pieces)

    def _in_memory(self, start: int, end: int) -> tuple[list[tuple[int, Buffer]], list[tuple[int, int]]]:
        """The uncommitted parts of [start, end), later writes over earlier ones, and the gaps."""
        pieces: list[tuple[int, Buffer]] = []
        gaps = [(start, end)]
        for layer in (self._dirty, self._backlog, self._appends):
            if layer:
                above, gaps = gaps, []
                for gap in above:
                    found: list[tuple[int, Buffer]] = [*layer.read(*gap)]
                    pieces += found
                    gaps += gaps_in(found, *gap)
        return pieces, gaps
