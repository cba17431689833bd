"""SharedView: :class:`~shoalfs.fs.meta.shared_inodes.SharedInodes` with the clocks that it needs."""

from collections.abc import Callable

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.held_claims import HeldClaim
from shoalfs.fs.meta.lease_table import Asking, Name
from shoalfs.fs.meta.shared_inodes import Rights, SharedInodes
from shoalfs.mds.messages import WHOLE_FILE, GetAttr, Inode


class SharedView:
    """Answers from the cached parts of shared inodes, while their leases are valid.

    ``left_s`` returns how long leases stay valid. ``is_in_doubt`` returns whether a mutation without a reply may yet be
    applied. ``own_entries``: see :meth:`Listener.own_entries`.
    """

    def __init__(
        self,
        inodes: SharedInodes,
        left_s: Callable[[], float],
        is_in_doubt: Callable[[], bool],
        own_entries: Callable[[InodeId], int | None],
        clock: Callable[[], float],
    ) -> None:
        self._own_entries = own_entries
        self._inodes = inodes
        self._left_s = left_s
        self._is_in_doubt = is_in_doubt
        self._clock = clock
        self.withhold = inodes.withhold

    def learn(self, asking: Asking, inode: Inode, *, is_whole: bool = False) -> None:
        """A reply has leased the rights."""
        if asking.everything or inode.ino in asking.directories:
            return
        if not asking.may_learn_inode(inode.ino):
            self._inodes.learn_leased(inode)
        else:
            self._inodes.learn_rights(self._with_own_entries(Rights(inode, self._clock())))
            if is_whole:
                self.learn_name(asking, inode.ino, WHOLE_FILE, inode.ino)

    def _with_own_entries(self, rights: Rights) -> Rights:
        """Add this mount's uncommitted names to a directory's size. While a batch of them is in flight the reply may
        have them or not, so the cached size stays."""
        inode = rights.inode
        if (entries := self._own_entries(inode.ino)) != 0:
            size_bytes = self._inodes.own_size(inode.ino) if entries is None else inode.size_bytes + entries
            rights.is_unsure = size_bytes is None
            rights.inode = inode if size_bytes is None else replace(inode, size_bytes=max(0, size_bytes))
        return rights

    def learn_claim(self, asking: Asking, name: Name, claim: HeldClaim, times_ns: tuple[int, int] | None) -> None:
        """Record the claim that a reply has granted, with the rights and the times of its directory.

        It is of no use if, since the request was sent, it was recalled, the leader or the session has changed, or a
        call here has used the name.
        """
        is_free = asking.may_learn_name(*name) and name not in self._inodes.changing and not self._is_in_doubt()
        self._inodes.claims.add(name, claim, is_valid=is_free and asking.may_learn_write(name[0]))
        mtime_ns, ctime_ns = times_ns or (claim.directory.mtime_ns, claim.directory.ctime_ns)
        self.learn(asking, replace(claim.directory, mtime_ns=mtime_ns, ctime_ns=ctime_ns))

    def learn_name(self, asking: Asking, directory: InodeId, name: bytes, ino: InodeId) -> None:
        if asking.may_learn_name(directory, name) and not self._is_in_doubt():
            self._inodes.learn_name(directory, name, ino)

    def whole_file(self, ino: InodeId) -> Inode | None:
        return self._inodes.whole_file(ino) if ino in self._inodes.leased and self._left_s() else None

    def rights_of(self, ino: InodeId) -> Inode | None:
        return self._inodes.rights_of(ino) if ino in self._inodes.leased and self._left_s() else None

    def directory(self, ino: InodeId) -> Inode | None:
        """As :meth:`rights_of`, but None for a file: the kernel would take over its outdated size."""
        inode = self.rights_of(ino)
        return inode if inode is not None and inode.is_dir else None

    def news(self, ino: InodeId, *, counts_up: bool) -> Inode | None:
        return self._inodes.news(ino, counts_up=counts_up) if ino in self._inodes.leased and self._left_s() else None

    def is_size_unsure(self, request: GetAttr) -> bool:
        """Whether the reply may have some changes of this mount or not, and no cached size stands in."""
        has_other = request.may_lag and self._inodes.own_size(request.ino) is not None
        return not has_other and self._own_entries(request.ino) is None

    def shown(self, inode: Inode, *, counts_up: bool) -> Inode:
        """As :meth:`SharedInodes.shown`, and with a size that counts each change of this mount once."""
        if self._own_entries(inode.ino) is None and (size_bytes := self._inodes.own_size(inode.ino)) is not None:
            inode = replace(inode, size_bytes=size_bytes)
        return self._inodes.shown(inode, counts_up=counts_up)
