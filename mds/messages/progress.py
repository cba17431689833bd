"""The reply to a request that one command may do only in part: COMMIT_EXTENTS and ALLOCATE. Pure.

A command changes a bounded number of rows, so "no error" does not mean "done". A :class:`Progress` is no
:class:`Committed`, and one that is in part does not decode as one: a caller has to ask for its
:meth:`~Progress.result`, and handle both cases.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from shoalfs.base.method import Message
from shoalfs.mds.messages.namespace import Allocate, CommitExtents, Committed
from shoalfs.mds.messages.records import Extent, Inode

__all__ = ["InPart", "Progress"]


@dataclass(frozen=True, slots=True)
class InPart[R: (CommitExtents, Allocate)]:
    """The request is not done before ``rest`` is."""

    rest: R


class Progress(Message, frozen=True):
    """How far one command has got. The first three fields are those of :class:`Committed`.

    ``left``: how many of the last extents were not linked; the first of them was linked up to ``left_from_bytes`` of
    the file. The range of an ALLOCATE counts as one extent. An append is linked whole or not at all.
    """

    inode: Inode
    offset_bytes: int
    previous_data_version: int
    left: int = 0
    left_from_bytes: int = 0

    @property
    def is_done(self) -> bool:
        return not self.left

    def result[R: (CommitExtents, Allocate)](self, request: R) -> Committed | InPart[R]:
        """Return the reply to the whole request if it is done, or else what has to be sent next."""
        # failpoint: request_is_done
        if self.is_done:
            return Committed(self.inode, self.offset_bytes, self.previous_data_version)
        if isinstance(request, Allocate):
            length_bytes = request.offset_bytes + request.length_bytes - self.left_from_bytes
            return InPart(replace(request, offset_bytes=self.left_from_bytes, length_bytes=length_bytes))
        linked, left = self._divide(request)
        return InPart(replace(request, extents=left, inline_version=None if linked else request.inline_version))

    def linked(self, request: CommitExtents) -> tuple[Extent, ...]:
        """Return the extents that this command has linked, with their offsets in the file."""
        linked, _ = self._divide(request)
        if request.append and self.offset_bytes:
            return tuple(replace(one, offset_bytes=one.offset_bytes + self.offset_bytes) for one in linked)
        return linked

    def _divide(self, request: CommitExtents) -> tuple[tuple[Extent, ...], tuple[Extent, ...]]:
        extents, at_bytes = request.extents, self.left_from_bytes
        if self.is_done:
            return extents, ()
        # failpoint: divide_append
        if request.append:  # its offsets count from the end of the file, so ``left_from_bytes`` says nothing of them
            return (), extents
        linked, (first, *others) = extents[: -self.left], extents[-self.left :]
        if first.offset_bytes < at_bytes < first.end_bytes:
            linked, first = (*linked, first.part(first.offset_bytes, at_bytes)), first.part(at_bytes, first.end_bytes)
        return linked, (first, *others)
