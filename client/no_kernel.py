"""Stands in for the kernel where there is none: nothing is cached above the client, so there is nothing to forget."""

from collections.abc import Sequence

import trio

from shoalfs.base.ids import InodeId


class NoKernel:
    """Implements :class:`~shoalfs.fs.base.interfaces.Kernel`."""

    def forget_names(self) -> None:
        pass

    def forget_attributes(self, ino: InodeId) -> bool:
        return True

    async def forget_arriving(self, inodes: Sequence[InodeId], within_s: float) -> None:
        pass

    def forget_pages(self, ino: InodeId) -> None:
        pass

    async def forgotten_pages(self, ino: InodeId) -> None:
        await trio.lowlevel.checkpoint()

    def is_forgetting(self, ino: InodeId) -> bool:
        return False

    async def drop_pages(self, inodes: tuple[InodeId, ...]) -> None:
        await trio.lowlevel.checkpoint()

    def recalled(self, inodes: tuple[InodeId, ...]) -> None:
        pass
