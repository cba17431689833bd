"""KernelInodes: counts the kernel's references to files, on a mount for which it reports no opens.

The native extension counts those that it gives out for loaded files, and this class all others. To
:class:`OpenHandles` it is the extension: a file that only the extension has named to the kernel is like one that the
extension has opened once, and invalidating it moves its references here. No names are offered to the extension,
because it counts no references for those.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from shoalfs.fs.native.interface import Copies, NodeNames, NothingNative, Part, References, Shim
from shoalfs.mds.messages import Inode


@dataclass(slots=True)
class KernelInode:
    count: int  # replies that named the file to the kernel
    size_bytes: int  # the size in the last reply; if the kernel ignored it, it sees the difference later
    mtime_ns: int
    loaded_version: int | None = None  # the extension may have given it pages of this data version


class KernelInodes(NothingNative):
    """The files that the kernel knows, with its reference counts.

    Invariant: ``known`` has no zero counts, and each file in it is held once.
    """

    def __init__(self, shim: Shim) -> None:
        self.known: dict[int, KernelInode] = {}
        self._shim = shim

    def admit(self, inode: Inode) -> bool:
        """Whether the file may be loaded: the kernel does not know it, or knows its present version."""
        known = self.known.get(inode.ino)
        if known is None:
            return True
        is_same = (known.size_bytes, known.mtime_ns) == (inode.size_bytes, inode.mtime_ns)
        if is_same and known.loaded_version is None:
            known.loaded_version = inode.data_version
        return is_same and known.loaded_version == inode.data_version

    def forget(self, node: int, count: int) -> bool:
        """The kernel has dropped references. Returns whether the last one that was counted here is among them."""
        count = self._shim.drop_references(node, count)
        known = self.known.get(node)
        if known is None:
            return False
        known.count -= count
        if known.count <= 0:
            del self.known[node]
        return known.count <= 0

    def _take(self, references: References) -> bool:
        """Returns whether the file was unknown here."""
        node, count, size_bytes, mtime_s, mtime_ns, data_version = references
        known = self.known.setdefault(node, KernelInode(0, size_bytes, mtime_s * 10**9 + mtime_ns))
        known.count += count
        known.loaded_version = data_version
        return known.count == count

    # --- as the extension's tables -----------------------------------------------------------------------------------

    def invalidate(self, nodes: Sequence[int] | None, names: NodeNames | None, parts: Part, /) -> list[tuple[int, int]]:
        self._shim.invalidate(nodes, names, parts)
        # Loaded files are leased, so they need not be listed among all open files.
        if Part.OPENS not in parts or (nodes is None and Part.LOADED not in parts):
            return []
        taken = (one for node in ((0,) if nodes is None else nodes) for one in self._shim.take_references(node))
        return [(one[0], 1) for one in taken if self._take(one)]

    def take_shown(self) -> list[int]:
        return self._shim.take_shown()

    def copies(self) -> Copies:
        return self._shim.copies()

    def believe_until(self, boottime_s: float, /) -> None:
        self._shim.believe_until(boottime_s)

    def listen_to(self, thread: int, /) -> int:
        return self._shim.listen_to(thread)

    def has_asked(self, thread: int, since: int, /) -> bool:
        return self._shim.has_asked(thread, since)

    def entries_sent(self, within_s: float, /) -> bytes:
        return self._shim.entries_sent(within_s)

    def expire_names(self, timeout_s: float, is_inherited: bool, /) -> bool:
        return self._shim.expire_names(timeout_s, is_inherited)

    def grant_names(self, thread: int, directory: int, names: list[bytes], /) -> bool:
        return self._shim.grant_names(thread, directory, names)

    def age_names(self) -> None:
        self._shim.age_names()

    def name_age(self, directory: int, name: bytes | None, /) -> int:
        return self._shim.name_age(directory, name)

    def pause_names(self, directory: int, is_paused: bool, /) -> None:
        self._shim.pause_names(directory, is_paused)

    def threads_with_names(self, directory: int, /) -> list[int]:
        return self._shim.threads_with_names(directory)
