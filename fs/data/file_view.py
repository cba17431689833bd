"""FileView: one file as programs on this mount see it. No method waits, or sends anything.

A reader gets, from the top: dirty bytes, bytes taken for a chunk and not committed (later over earlier ones),
appended bytes, the committed extents or inline bytes, zeros. Nothing beyond the size.
"""

import msgspec

from shoalfs.base.buffers import Buffer
from shoalfs.base.forwarding import forwarded
from shoalfs.fs.data.appends import Appends
from shoalfs.fs.data.committed_state import CommittedState
from shoalfs.fs.data.committer import Committer
from shoalfs.fs.data.dirty_ranges import DirtyRanges
from shoalfs.fs.data.last_hole import LastHole
from shoalfs.fs.data.pending_writes import Backlog
from shoalfs.fs.data.read_merge import gaps_in
from shoalfs.fs.data.write_times import WriteTimes
from shoalfs.mds.messages import Extent, Inode


class FileView:
    """:class:`~shoalfs.fs.data.file_data.FileData` adds the calls that read, change and commit the bytes."""

    committed_inode: Inode = forwarded("_contents.inode")  # the newest attributes from the metadata service
    is_mixed: bool = forwarded("_contents.mixed")
    foreign_changes: int = forwarded("_contents.foreign_changes")

    def __init__(self, contents: CommittedState, backlog: Backlog, committer: Committer) -> None:
        self.ino = contents.inode.ino
        self.backlog = backlog
        self._contents = contents
        self._committer = committer
        self._dirty = DirtyRanges(contents.inode.chunk_bytes)
        self._appends = Appends(contents, committer)
        self._hole = LastHole()
        self._times = WriteTimes()

    @property
    def inode(self) -> Inode:
        """The attributes with uncommitted writes of this mount applied."""
        inode = self._contents.inode
        if not (cost_bytes := self.cost_bytes):
            return inode
        mtime_ns, ctime_ns = self._times.after_all(inode)
        size_bytes = self.size_bytes
        used_bytes = min(size_bytes, inode.used_bytes + cost_bytes - self._hole.cost_bytes)
        return msgspec.structs.replace(
            inode, size_bytes=size_bytes, used_bytes=used_bytes, mtime_ns=mtime_ns, ctime_ns=ctime_ns
        )

    @property
    def is_solid(self) -> bool:
        """Whether all its bytes are still uncommitted here, without holes or appends."""
        size_bytes = self.size_bytes
        return not size_bytes or not (self._appends or self.in_memory(0, size_bytes)[1])

    @property
    def size_bytes(self) -> int:
        committed_bytes = 0 if self._committer.truncation else self._contents.inode.size_bytes
        return max(committed_bytes, self._uncommitted_end_bytes)

    @property
    def _uncommitted_end_bytes(self) -> int:
        taken_bytes = self.backlog.end_bytes if self.backlog.cost_bytes else 0
        appended_bytes = self._appends.end_bytes if self._appends.cost_bytes else 0
        return max(self._dirty.end_bytes, taken_bytes, appended_bytes, self._hole.end_bytes)

    @property
    def cost_bytes(self) -> int:
        """The memory that uncommitted bytes use."""
        written_bytes = self._dirty.cost_bytes + self.backlog.cost_bytes + self._appends.cost_bytes
        return written_bytes + self._hole.cost_bytes + bool(self._committer.truncation)

    @property
    def is_dirty(self) -> bool:
        """Whether there are uncommitted bytes here, or an uncommitted change of the size."""
        has_bytes = self._dirty.cost_bytes or self.backlog.cost_bytes or self._appends.cost_bytes
        return bool(has_bytes or self._hole.cost_bytes or self._committer.truncation)

    def is_written_after(self, mtime_ns: int) -> bool:
        """Whether a later write here has replaced this mtime."""
        return self._times.last_ns > max(mtime_ns, 0)

    @property
    def has_uncommitted_hole(self) -> bool:
        return bool(self._hole.end_bytes)

    @property
    def has_full_window(self) -> bool:
        """Whether the dirty bytes of a whole chunk are complete."""
        return self._dirty.has_chunk

    def in_memory(self, start: int, end: int) -> tuple[list[tuple[int, Buffer]], list[tuple[int, int]]]:
        """The uncommitted parts of [start, end), later writes over earlier ones, and the gaps."""
        pieces: list[tuple[int, Buffer]] = []
        gaps = [(start, end)]
        for layer in (self._dirty, self.backlog, self._appends):
            if layer.cost_bytes:
                above, gaps = gaps, []
                for gap in above:
                    found: list[tuple[int, Buffer]] = [*layer.read(*gap)]
                    pieces += found
                    gaps += gaps_in(found, *gap)
        return pieces, gaps

    def changed_elsewhere(self, inode: Inode) -> bool:
        """Whether ``inode``, from a reply, shows that other clients have changed the bytes."""
        known = self._contents.inode
        return inode.version > known.version and inode.data_version != known.data_version

    @property
    def has_own_pages(self) -> bool:
        """Whether each page that the kernel may have is of :attr:`committed_inode`, because this mount has written and
        committed all of the file."""
        return self._contents.is_own and not self._contents.mixed and not self.is_dirty

    def compacted(self) -> None:
        """The file's extents were replaced by others with the same bytes, so the kernel's pages stay valid."""
        if not self._contents.is_inline:
            self._contents.forget()

    def pages_dropped(self) -> None:
        """The kernel has dropped all pages of this file."""
        self._contents.mixed = False

    @property
    def inline_bytes(self) -> int:
        """The memory of the committed bytes that came with the metadata."""
        return len(self._contents.inline or b"") + self._contents.extents.inline_bytes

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
            self._times.last_ns = 0  # the program's time counts
        return self.inode

    def forget(self) -> None:
        """Invalidate what is cached of the committed bytes."""
        self._contents.forget()
