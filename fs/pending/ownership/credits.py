"""Credits: asks the leader for the room that quotas leave, and decides which changes may return before their commit.

There is one rule: **what adds to an account needs a credit of it** (`fs/data/account_credits.py`). A write adds to all
accounts of its file, a name in another directory to that one, and a chown to the new owner. Where these credits are too
small, a write may get one for its file (`fs/data/reservation.py`), and the other calls go to the leader. Only a new
file of up to CLOSED_BYTES_MAX needs none: near a limit its directory has no lease, or its owner is left to the leader
(`mds/client/ample_owners.py`). A second name also has to be in the file's quota tree (`mds/model/links.py`).

The methods ``before_`` may wait, and raise ShoalError. After one that begins with ``take_``, the step must follow at
once. It returns False if the leader has to decide.
"""

from collections import OrderedDict
from typing import Final

from msgspec.structs import replace

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CLOSED_BYTES_MAX
from shoalfs.fs.data.account_credits import EVERYWHERE
from shoalfs.fs.data.file_data import FileData
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.step_records import RecordedStep
from shoalfs.fs.pending.queue.change_queue import ChangeQueue, request_in
from shoalfs.mds import messages as m

_DIRECTORY, _USER, _GROUP = m.AccountKind
_ID_MAX: Final = m.DEFAULT_ID - 1


class Credits:
    def __init__(self, core: Core, queue: ChangeQueue) -> None:
        self._core = core
        self._queue = queue
        self._reservation = core.files.reservation
        self._accounts = self._reservation.accounts
        # The directories that waiting steps make: the number of the step, and the nearest older directory above.
        self._born: OrderedDict[InodeId, tuple[int, InodeId]] = OrderedDict()

    # --- writes ------------------------------------------------------------------------------------------------------

    async def reserve(self, file: FileData, end_bytes: int, size_bytes: int) -> None:
        """A write under a lease follows. Request a credit for it, if that is missing."""
        core, reservation = self._core, self._reservation
        if await self.borrow(file, end_bytes, size_bytes):
            return
        self._forget_committed()
        asked, streams = self._accounts.asking(), core.files.stream_bytes()
        request, changes = m.LeaseWrite(core.session.session, file.ino, only_credit=True), reservation.changes
        reply = (await core.metadata.read_in_session(m.LEASE_WRITE, request)).body
        if reservation.changes != changes:  # the reply may be about other accounts or limits
            reply = replace(reply, large_credit_bytes=0)
        core.handles.registered.add(file.ino)
        reservation.grant(file.ino, reply, asked, streams)

    async def borrow(self, file: FileData, end_bytes: int, size_bytes: int) -> bool:
        """Let the file use the credits of its accounts, if it needs one. Returns whether quotas allow the write."""
        self._forget_committed()
        if self._reservation.credit_bytes(file.ino) >= size_bytes or self._is_new(file, end_bytes):
            return True
        if (inode := self._leased(file.ino)) is not None:
            await self._ask(self._accounts_of(inode), size_bytes, 0, inode.parent, (inode.uid, inode.gid))
        if (inode := self._leased(file.ino)) is None:  # another client may move it, or give it away
            return False
        if (credit := self._accounts.find(self._accounts_of(inode), size_bytes, 0)) is None:
            return False
        self._reservation.lend(file.ino, credit)
        return True

    def is_reserved(self, file: FileData, end_bytes: int, size_bytes: int) -> bool:
        """Whether a write that ends there may return before its commit, as far as room is concerned."""
        end_bytes = max(end_bytes, file.size_bytes)
        is_new = self._is_new(file, end_bytes)
        return self._reservation.covers(file.committed_inode, end_bytes, size_bytes, is_new=is_new)

    def _is_new(self, file: FileData, end_bytes: int) -> bool:
        return file.ino in self._queue.files and max(end_bytes, file.size_bytes) <= CLOSED_BYTES_MAX

    # --- steps that move a file into another account -----------------------------------------------------------------

    async def before_rename(self, ino: InodeId, directory: InodeId) -> None:
        """The file is to move into this directory."""
        if (inode := self._leased(ino)) is not None:
            await self._before_name(inode, directory, self._after_rename(inode, directory))
            if inode.nlink > 1 and not inode.is_dir:
                await self._learn_trees(inode, directory)

    def take_for_rename(self, inode: m.Inode, directory: InodeId) -> bool:
        may_move = inode.nlink == 1 or self._is_in_tree(inode, directory)
        return may_move and self._take(inode, (self._after_rename(inode, directory),))

    def _after_rename(self, inode: m.Inode, directory: InodeId) -> m.Account:
        """A file with several names may count in the directory of any other one afterwards."""
        return self._of_directory(directory) if inode.nlink == 1 else EVERYWHERE

    async def before_link(self, ino: InodeId, directory: InodeId) -> None:
        if (inode := self._leased(ino)) is None:
            return
        if not self._stays(inode, directory):
            await self._before_name(inode, directory, self._of_directory(directory))
        await self._learn_trees(inode, directory)

    def take_for_link(self, inode: m.Inode, directory: InodeId) -> bool:
        if not self._is_in_tree(inode, directory):
            return False
        return self._stays(inode, directory) or self._take(inode, (self._of_directory(directory),))

    def _deciding(self, inode: m.Inode, directory: InodeId) -> set[InodeId]:
        """The directories whose quota trees decide whether the file may have a name in this one."""
        both = {self._older(inode.parent), self._older(directory)}
        return both if len(both) > 1 and self._core.session.room.has_quota_trees else set()

    async def _learn_trees(self, inode: m.Inode, directory: InodeId) -> None:
        for one in self._deciding(inode, directory) if self._may_step_in(directory) else ():
            if self._accounts.tree_of(one) is None:
                await self._request(one, None)

    def _is_in_tree(self, inode: m.Inode, directory: InodeId) -> bool:
        trees = set(map(self._accounts.tree_of, self._deciding(inode, directory)))
        return len(trees) <= 1 and None not in trees

    def _may_step_in(self, directory: InodeId) -> bool:
        return directory in self._core.cache.writes or bool(self._core.cache.shared.claims.names_in(directory))

    async def _before_name(self, inode: m.Inode, directory: InodeId, account: m.Account) -> None:
        size_bytes = self._size_bytes(inode)
        if self._needs_credit(size_bytes) and self._may_step_in(directory) and not inode.is_dir:
            await self._ask((account,), size_bytes, 1, directory, None)

    def _stays(self, inode: m.Inode, directory: InodeId) -> bool:
        """A file with several names counts in the directory with the lowest number (`mds/model/links.py`)."""
        return inode.parent <= directory and self._knows_parent(inode)

    async def removal(self, request: m.Unlink) -> m.Unlink:
        """Return the request, with whether its file goes on counting. Other open files count again after a while."""
        core = self._core
        ino = core.cache.name(request.parent, request.name) if self._has_quotas else None
        if ino is None or (isinstance(ino, int) and not core.handles.is_held(ino)):
            return request
        files = filter(None, map(core.files.peek, core.handles.open_for_writing()))
        written = {file.ino: file.committed_inode.parent for file in files if file.committed_inode.counted_bytes}
        if not isinstance(ino, int) and request.parent in written.values():
            found = await core.metadata.lookup(request.who, request.parent, request.name)
            ino = None if found is None else found.ino
        return replace(request, stays_open=ino in written)

    async def before_removal(self, ino: InodeId) -> None:
        if self._needs_name(ino) and (inode := self._leased(ino)) is not None:
            await self._ask(self._accounts_of(inode), 0, 0, inode.parent, (inode.uid, inode.gid))

    def may_remove(self, ino: InodeId) -> bool:
        """Whether the pending file may lose its name before the leader has its bytes."""
        if not self._needs_name(ino):
            return True
        inode = self._leased(ino)
        return inode is not None and self._accounts.find(self._accounts_of(inode), 0, 0) is not None

    def _needs_name(self, ino: InodeId) -> bool:
        """The lease of a directory ends near a limit only if the leader sees a new name."""
        return self._has_quotas and self._core.files.is_dirty(ino)

    async def before_owner(self, request: m.SetAttr) -> None:
        """The request may name another owner or group."""
        if (request.uid, request.gid) == (None, None) or (cached := self._core.cache.inode(request.ino)) is None:
            return
        inode = self._queue.shown(cached)
        if not self._needs_credit(size_bytes := self._size_bytes(inode)):
            return
        owner = _owner_after(inode, request)
        if (gained := _gained(inode, request)) and all(0 <= one <= _ID_MAX for one in owner):
            await self._ask(gained, size_bytes, 1, inode.parent, owner)

    def take_for_owner(self, inode: m.Inode, request: m.SetAttr) -> bool:
        return not (gained := _gained(inode, request)) or self._take(inode, gained)

    def take_for_new_owner(self, file: FileData, request: m.SetAttr) -> bool:
        """Take credit for a chown of a pending file, which is then created with that owner. False: there is none."""
        inode = self._queue.shown(file.committed_inode)
        if file.ino not in self._queue.files or not (gained := _gained(inode, request)):
            return True
        self._reservation.moved(file.ino)
        is_ample = self._core.session.owners.has(*_owner_after(inode, request))
        return (is_ample and self._is_new(file, 0)) or self._take(inode, gained)

    def _take(self, inode: m.Inode, accounts: tuple[m.Account, ...]) -> bool:
        """Moves are bounded without a quota too: the first one may be set before they are committed."""
        self._forget_committed()
        size_bytes = self._size_bytes(inode)
        if size_bytes > self._accounts.overdraft_bytes:
            return False
        if self._needs_credit(size_bytes) and self._accounts.find(accounts, size_bytes, 1) is None:
            return False
        self._accounts.count_move(self._queue.last + 1, size_bytes)
        self._reservation.moved(inode.ino)
        return True

    def _needs_credit(self, size_bytes: int) -> bool:
        """Whether a move of so many bytes needs a credit.

        This mount may not have heard of the first quota yet, and large files use up the overdraft in no time.
        """
        return self._has_quotas or size_bytes > CLOSED_BYTES_MAX

    def inherited(self, recorded: RecordedStep) -> None:
        """Count the last step of the queue, which the mount's previous process has made, if it may be a move."""
        step, inode = recorded.step, recorded.changed[0]
        if step.op in (m.Op.RENAME, m.Op.LINK, m.Op.SETATTR) and _may_move(request_in(step)):
            self._accounts.count_move(self._queue.last, 0 if inode.is_dir else inode.counted_bytes)

    def _size_bytes(self, inode: m.Inode) -> int:
        if inode.ino not in self._queue.files:
            return inode.counted_bytes
        return (self._core.files.peek(inode.ino) or inode).size_bytes

    # --- accounts ----------------------------------------------------------------------------------------------------

    @property
    def _has_quotas(self) -> bool:
        return self._core.cache.has_quotas or self._core.session.room.has_quotas

    def _leased(self, ino: InodeId) -> m.Inode | None:
        inode = self._core.cache.inode(ino) if self._core.metadata.has_write_lease(ino) else None
        return None if inode is None else self._queue.shown(inode)

    def _knows_parent(self, inode: m.Inode) -> bool:
        """Whether the file counts in its ``parent``. A step does not say where it does once it has lost a name."""
        if inode.ino not in self._queue:
            return inode.nlink > 0
        return inode.nlink == 1 and inode.ino not in self._queue.unlinked

    def _accounts_of(self, inode: m.Inode) -> tuple[m.Account, ...]:
        directory = self._of_directory(inode.parent) if self._knows_parent(inode) else EVERYWHERE
        return directory, m.Account(_USER, inode.uid), m.Account(_GROUP, inode.gid)

    def _of_directory(self, directory: InodeId) -> m.Account:
        return m.Account(_DIRECTORY, self._older(directory))

    def born(self, directory: InodeId, parent: InodeId) -> None:
        """The last step has made the directory. It has no quota yet, so it uses the credit of its parent."""
        self._born[directory] = self._queue.last, self._older(parent)

    def _older(self, directory: InodeId) -> InodeId:
        while self._born and not self._queue.has_up_to(next(iter(self._born.values()))[0]):
            self._born.popitem(last=False)
        return self._born[directory][1] if directory in self._born else directory

    def _forget_committed(self) -> None:
        self._accounts.forget_committed(self._queue.has_up_to)

    async def _ask(
        self,
        needed: tuple[m.Account, ...],
        size_bytes: int,
        files: int,
        directory: InodeId,
        owner: tuple[int, int] | None,
    ) -> None:
        """Request the credits of this directory and owner, if that is likely to cover what is missing."""
        accounts = self._accounts
        if accounts.find(needed, size_bytes, files) is not None:
            return
        self._forget_committed()
        if accounts.is_worth_asking(needed, size_bytes, files):
            await self._request(directory, owner)

    async def _request(self, directory: InodeId, owner: tuple[int, int] | None) -> None:
        accounts, session = self._accounts, self._core.session
        self._forget_committed()
        asked, ended, directory = accounts.asking(), accounts.ended, self._older(directory)
        reply = (await session.read(m.GET_CREDITS, m.GetCredits(directory, owner))).body
        given = {m.Account(_DIRECTORY, directory): reply.directory, EVERYWHERE: reply.everywhere}
        if owner is not None:
            given |= {m.Account(_USER, owner[0]): reply.user, m.Account(_GROUP, owner[1]): reply.group}
        if accounts.ended == ended:  # or the reply may be about other limits
            accounts.grant(asked, given)
            accounts.note_tree(directory, reply.tree)

    def quota_set(self) -> None:
        """The leader reports a new quota, before the next renewal would."""
        session = self._core.session
        self._core.drain(None)
        session.room = replace(session.room, has_quotas=True, has_quota_trees=True)
        session.owners.forget()
        self._core.cache.shared.claims.end_all()
        self._reservation.end_credits()
        self._accounts.end(with_refusals=True)


def _may_move(request: m.Rename | m.Link | m.SetAttr) -> bool:
    if isinstance(request, m.SetAttr):
        return (request.uid, request.gid) != (None, None)
    return isinstance(request, m.Link) or request.parent != request.new_parent


def _owner_after(inode: m.Inode, request: m.SetAttr) -> tuple[int, int]:
    return inode.uid if request.uid is None else request.uid, inode.gid if request.gid is None else request.gid


def _gained(inode: m.Inode, request: m.SetAttr) -> tuple[m.Account, ...]:
    """The accounts into which the request moves the inode."""
    ids = ((_USER, request.uid, inode.uid), (_GROUP, request.gid, inode.gid))
    return tuple([m.Account(kind, new) for kind, new, old in ids if new is not None and new != old])
