"""Stands in for the kernel where there is none: nothing is cached above the client, so there is nothing to forget."""

from collections.abc import Collection, Container, Sequence

import trio

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import ThreadState
from shoalfs.fs.base.thread_state import ENDED


class NoKernel:
    """Implements :class:`~shoalfs.fs.base.interfaces.Kernel`."""

    stale_tables: tuple[Container[InodeId], ...] = ()

    def is_recent(self) -> bool:
        return True

    def forget_names(self) -> None:
        pass

    def forget_attributes(self, ino: InodeId) -> bool:
        return True

    def forget_pages(self, ino: InodeId) -> None:
        pass

    async def wait_for_pages(self, ino: InodeId) -> None:
        await trio.lowlevel.checkpoint()

    def is_forgetting(self, ino: InodeId) -> bool:
        return False

    async def wait_for_recalled_pages(self, inodes: Sequence[InodeId]) -> None:
        await trio.lowlevel.checkpoint()

    async def drop_range(self, ino: InodeId, offset_bytes: int, length_bytes: int) -> bool:
        return True

    async def extend(self, ino: InodeId, size_bytes: int) -> None:
        pass

    def extend_closed(self, ino: InodeId, size_bytes: int) -> None:
        pass

    async def thread_states(self, threads: Collection[int]) -> dict[int, ThreadState]:
        return dict.fromkeys(threads, ENDED)

    def recalled(self, inodes: tuple[InodeId, ...]) -> None:
        pass
