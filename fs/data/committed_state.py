"""What this mount knows of the committed state of one file: inode, inline bytes, extents. Pure.

The main rule: inline bytes and extent map belong to ``inode.data_version``, and ``inode`` never goes back to an older
version. Replies can arrive out of order, so each is compared by version before it is used. After a change by another
client the bytes of the file are unknown until they are fetched again.
"""

from collections.abc import Callable, Iterable, Sequence

from shoalfs.base.buffers import Buffer
from shoalfs.base.limits import EXTENTS_CACHED_MAX, FILE_SIZE_BYTES_MAX
from shoalfs.fs.data.extent_map import ExtentMap
from shoalfs.mds.messages import CommitInline, Committed, Extent, Inode, Patch, Progress, Storage


class CommittedState:
    """The inode, inline bytes and extents of one file, as last committed.

    ``inline`` is None while unknown and while the file has extents. ``kept`` is called with the change in the number of
    inline bytes held.
    """

    def __init__(
        self, inode: Inode, inline: Buffer | None = None, kept: Callable[[int], None] = lambda change_bytes: None
    ) -> None:
        self.inode, self.is_inline = inode, inode.storage == Storage.INLINE
        self._kept = kept
        self.inline: bytes | None = None
        self.extents = ExtentMap(kept)
        # This mount and another client changed the file concurrently: the kernel's pages may match neither version.
        # Cleared when they are invalidated.
        self.mixed = False
        # The file was empty, and each change since was made by this mount, unless it is ``mixed``.
        self.is_own = not inode.size_bytes
        # How often other clients were seen to have changed the bytes, including before this mount knew the file.
        self.foreign_changes = int(inode.extents > 0)
        # The data version after this mount's last step. A reply from before that may have the same inode version.
        self.stepped_version = 0
        if inline is not None:
            self.learn(inode, inline)

    def learn(self, inode: Inode, inline: Buffer | None = None) -> bool:
        """Take over a reply about this file. False: it is older than what is known, and ignored."""
        assert inode.ino == self.inode.ino
        if inode.version < self.inode.version or inode.data_version < self.stepped_version:
            return False
        if inode.data_version != self.inode.data_version:
            self._changed_elsewhere()
        self.inode, self.is_inline = inode, inode.storage == Storage.INLINE
        if inline is not None and self.is_inline:
            self._keep_inline(bytes(inline))
        return True

    def learn_page(self, inode: Inode, extents: Iterable[Extent], start: int, end: int | None) -> bool:
        """Take over all extents that reach into [start, end); None: to the end of the file. Returns False as learn()
        does."""
        if not self.learn(inode):
            return False
        if len(self.extents) > EXTENTS_CACHED_MAX:
            self.extents.forget()
        self.extents.know(start, FILE_SIZE_BYTES_MAX if end is None else end)
        for extent in extents:
            self.extents.overlay(extent)
        return True

    def committed_extents(self, reply: Committed | Progress, extents: Iterable[Extent]) -> None:
        """A commit of this mount linked ``extents`` (at their final offsets), later ones over earlier ones."""
        if self._follows(reply) and not self.is_inline:
            for extent in extents:
                self.extents.overlay(extent)
        elif self._follows(reply):
            # With this commit the file stopped being inline, so these extents are all that it has.
            self._keep_inline(None)
            self.extents.truncate(0)
            for extent in extents:
                self.extents.overlay(extent)
        else:
            self.mixed = True
            self._changed_elsewhere()
        self._adopt(reply.inode)

    def lengthened(self, reply: Committed) -> None:
        """A commit of this mount has added a hole at the end."""
        if not self._follows(reply):
            self.mixed = True
            self._changed_elsewhere()
        self._adopt(reply.inode)

    def merged(self, reply: Committed, pieces: Sequence[Extent], extent: Extent) -> None:
        """Record that ``extent`` has replaced ``pieces``, with the same bytes.

        If other extents are known there meanwhile, they stay; a read that finds them outdated fetches them again.
        """
        is_current = reply.inode.data_version == self.inode.data_version and not self.is_inline
        if is_current or self._has(pieces):  # a file that is appended to has moved on by the time of the reply
            self.extents.overlay(extent)
        if is_current:
            self.learn(reply.inode)

    def _has(self, pieces: Sequence[Extent]) -> bool:
        start, end = pieces[0].offset_bytes, pieces[-1].end_bytes
        return not self.extents.unknown(start, end) and self.extents.lookup(start, end - start) == list(pieces)

    def committed_inline(self, reply: Committed, patches: Iterable[Patch], *, replaces: bool = False) -> None:
        """A commit of this mount wrote ``patches`` (at their final offsets) into the inode. ``replaces``: into an empty
        one."""
        if replaces and self._follows(reply):
            self._keep_inline(b"")
            self.is_own = True
        if self._follows(reply) and self.inline is not None:
            data = bytearray(self.inline)
            for patch in patches:
                data.extend(bytes(max(0, patch.offset_bytes - len(data))))
                data[patch.offset_bytes : patch.offset_bytes + len(patch.data)] = patch.data
            self._keep_inline(bytes(data))
        else:
            self.mixed = True
            self._changed_elsewhere()
        self._adopt(reply.inode)

    def stepped(self, inode: Inode, request: CommitInline) -> None:
        """As :meth:`committed_inline`, for a step that will leave the file with these attributes."""
        self.committed_inline(Committed(inode, 0, self.inode.data_version), request.patches, replaces=request.replaces)
        self.stepped_version = inode.data_version

    def reshaped(self, inode: Inode) -> None:
        """This mount changed the size of the file, made holes in it, or cloned into it. The reply does not say whether
        other clients wrote, so the bytes are unknown unless the file is empty."""
        was_own = self.is_own
        if inode.data_version != self.inode.data_version:
            self.mixed = self.mixed or inode.data_version != self.inode.data_version + 1
            self.foreign_changes += inode.data_version != self.inode.data_version + 1
            self.forget()
            if inode.size_bytes == 0:
                self._keep_inline(b"")
                if inode.storage != Storage.INLINE:
                    self.extents.truncate(0)
        self._adopt(inode)
        self.is_own = was_own or not self.inode.size_bytes

    def forget(self) -> None:
        """Invalidate the bytes; the attributes stay."""
        self.is_own = False
        self._keep_inline(None)
        self.extents.forget()

    def _keep_inline(self, inline: bytes | None) -> None:
        change_bytes = len(inline or b"") - len(self.inline or b"")
        self.inline = inline
        if change_bytes:
            self._kept(change_bytes)

    def _changed_elsewhere(self) -> None:
        self.foreign_changes += 1
        self.forget()

    def _follows(self, reply: Committed | Progress) -> bool:
        """Whether no other client changed the file between the known version and this commit."""
        return reply.previous_data_version == self.inode.data_version

    def _adopt(self, inode: Inode) -> None:
        """Take over the inode of a reply. If a newer reply arrived first, it already includes this change, but the
        bytes are unknown then."""
        if inode.version < self.inode.version:
            self.forget()
            return
        self.inode, self.is_inline = inode, inode.storage == Storage.INLINE
