"""StillDirectories: has the changes of a shared directory (docs/internals/sharing.md) committed for an archiver.

GNU tar opens a directory like any file, without O_DIRECTORY. It calls fstat before and after it reads the subtree, and
fails if the ctime differs. Its listing would commit the changes of other mounts, and so bring their times. So the first
stat of a thread after such an open ends the sharing. That recalls all mounts, which programs that only sync a directory
must not cause.
"""

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.mds import messages as m


class StillDirectories:
    """Ends the sharing of directories for an archiver's stat.

    ``opened``: the directories that await that stat, each with the thread, and the handle for them.
    """

    def __init__(self, metadata: MetadataCache) -> None:
        self._metadata = metadata
        self._by_handle: dict[int, tuple[InodeId, int]] = {}
        self.opened: dict[tuple[InodeId, int], int] = {}

    def open(self, handle: int, ino: InodeId, thread: int) -> None:
        if self._metadata.known(ino) is not None:
            return  # the kernel may answer the fstat, and a later request would be taken for it
        self._by_handle[handle], self.opened[ino, thread] = (ino, thread), handle
        self._metadata.shared.withhold(ino, begins=True)

    def close(self, handle: int) -> None:
        if (key := self._by_handle.pop(handle, None)) is None:
            return
        self._metadata.shared.withhold(key[0], begins=False)
        if self.opened.get(key) == handle:
            del self.opened[key]

    async def before_stat(self, ino: InodeId, thread: int) -> None:
        """Ask the leader to end the sharing of the directory, if this is the awaited stat. Raises ShoalError."""
        if self.opened.pop((ino, thread), None) is not None and self._metadata.known(ino) is None:
            await self._metadata.read_in_session(m.GETATTR, m.GetAttr(ino, self._metadata.session, ends_sharing=True))
