"""IdMapping: predicts from the machine's grants what the leader allows a caller, and who owns its new files. Pure.

Under a grant that maps ids the leader ignores the kernel's permission check, and checks the mapped caller. A mount that
answers a call by itself must come to the same result, or a change would be lost after its call has returned. So each
method answers yes only if that is certain, and the mount asks the leader otherwise. Nothing here is trusted: the leader
maps and checks all that it gets (`mds/grants`).

The grants come with a renewal. The leader holds the leases back that depend on them until the next renewal names them.
"""

import stat
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Final

from msgspec import Raw, msgpack
from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import NOBODY, Grant
from shoalfs.mds.model import permission
from shoalfs.mds.model.access import ids

_CHANGE_NAMES: Final = permission.WRITE | permission.EXECUTE
_GROUPS_MAX: Final = 4  # in a step: mapped ids may be longer, and its command must not outgrow COMMAND_BYTES_MAX
_NO_USER: Final = -1

_shown_caller: Final = lru_cache(maxsize=1_024)(ids.shown_caller)
_is_outsider: Final = lru_cache(maxsize=1_024)(ids.is_outsider)
_stored_caller: Final = lru_cache(maxsize=1_024)(ids.caller)


class _Caller:
    """A caller under one grant, who asks about inodes as the machine sees them."""

    def __init__(self, grant: Grant, who: m.Credentials) -> None:
        self._grant = grant
        self._who = _stored_caller(grant, who)

    def _holds(self, inode: m.Inode, test: Callable[[m.Inode], bool]) -> bool:
        stored = ids.unshown(self._grant, self._who, inode)
        return bool(stored) and all(map(test, stored))

    def may(self, inode: m.Inode, mask: int) -> bool:
        return self._holds(inode, lambda stored: permission.permits(self._who, stored, mask))

    def owns(self, inode: m.Inode) -> bool:
        return self._holds(inode, lambda stored: permission.is_owner(self._who, stored))

    def may_remove(self, directory: m.Inode, child: m.Inode | None) -> bool:
        """Whether the sticky bit lets the caller remove ``child`` from the directory; for None, any entry."""
        return not directory.mode & stat.S_ISVTX or self.owns(directory) or (child is not None and self.owns(child))

    def may_set(self, inode: m.Inode, request: m.SetAttr) -> bool:
        """Whether the leader sets exactly these attributes (`mds/ops/namespace/setattr.py`)."""
        grant, who = self._grant, self._who
        try:
            uid = None if request.uid is None else ids.named(grant, grant.uids, request.uid)
            gid = None if request.gid is None else ids.named(grant, grant.gids, request.gid)
        except PosixError:
            return False
        if who.uid == 0:
            return uid is None or not (grant.uids and inode.is_marked)  # the mark would stay
        if (request.mode, uid, gid) == (None,) * 3 and {request.atime_ns, request.mtime_ns} <= {None, m.NOW}:
            return self.owns(inode) or self.may(inode, permission.WRITE)

        def keeps_to_groups(stored: m.Inode) -> bool:
            is_member = permission.in_group(who, stored.gid if gid is None else gid)
            is_same = gid is None or (gid == stored.gid and inode.gid != NOBODY)
            return is_member or (is_same and not (request.mode or 0) & stat.S_ISGID)

        return uid in (None, who.uid) and self.owns(inode) and self._holds(inode, keeps_to_groups)


def _as_shown(grant: Grant, who: m.Credentials, inodes: Sequence[m.Inode], gid: int | None) -> m.Credentials | None:
    """The caller with the ids that its new files are shown with, and the groups that matter to these inodes."""
    if (shown := _shown_caller(grant, who)) is None:
        return None
    groups: tuple[int, ...] = ()
    if who.groups:
        named = {gid, *(one.gid for one in inodes), *(entry.id for one in inodes for entry in ids.named_entries(one))}
        groups = tuple(one for one in who.groups if one in named and one != who.gid)
    return m.Credentials(*shown, groups, is_checked=True) if len(groups) <= _GROUPS_MAX else None


def _allows(caller: _Caller, request: Any, inodes: Sequence[m.Inode], children: Sequence[m.Inode | None]) -> bool:
    """Whether the leader will permit this request of the caller.

    ``inodes`` are the directories of the request's names, or the inode that it changes. ``children`` has the inode of
    each name.
    """
    if isinstance(request, m.SetAttr):
        return request.size_bytes is None and caller.may_set(inodes[0], request)
    if isinstance(request, m.SetXattr):
        return request.is_plain and inodes[0].is_file and caller.may(inodes[0], permission.WRITE)
    if not all(caller.may(directory, _CHANGE_NAMES) for directory in inodes):
        return False
    if isinstance(request, m.Rename):
        moved, replaced = children
        if request.parent != request.new_parent and (moved is None or moved.is_dir):
            return False
        return caller.may_remove(inodes[0], moved) and (replaced is None or caller.may_remove(inodes[1], replaced))
    return not isinstance(request, m.Unlink | m.Rmdir) or caller.may_remove(inodes[0], children[0])


class IdMapping:
    """Predicts from the machine's grants what the leader allows a caller.

    ``serials``: of the grants that it applies; None: it is not enabled. ``maps_ids``: any of them does.
    """

    def __init__(self) -> None:
        self.serials: tuple[int, ...] | None = None
        self.maps_ids = False
        self._by_root: dict[InodeId, tuple[Grant]] = {}
        self._distinct: tuple[Grant, ...] = ()
        self._on_change: Callable[[int | None], None] = lambda root_uid: None

    def enable(self, on_change: Callable[[int | None], None]) -> None:
        """The client asks this object before it answers any call by itself. ``on_change`` gets the owner of root's
        files: negative if that is uncertain, None if no ids are mapped."""
        self.serials, self._on_change = (), on_change

    def learn(self, encoded: Sequence[Raw] | None) -> None:
        """The grants, as a renewal has brought them."""
        grants = [msgpack.decode(one, type=Grant) for one in encoded or ()]
        serials = tuple(grant.serial for grant in grants)
        if encoded is None or self.serials in (None, serials):
            return
        self.serials, self.maps_ids = serials, any(grant.maps_ids for grant in grants)
        self._by_root = {grant.root: (replace(grant, root=ROOT_INODE, serial=0),) for grant in grants}
        self._distinct = tuple({terms for (terms,) in self._by_root.values()})
        owners = {_owner_of_root(grant) for grant in self._distinct}
        self._on_change(None if not self.maps_ids else owners.pop() if len(owners) == 1 else _NO_USER)

    def _grants(self, inode: m.Inode) -> tuple[Grant, ...]:
        """One of these covers the inode. Only the leader knows what lies around a realm of another machine."""
        return self._by_root.get(inode.realm or ROOT_INODE, self._distinct)

    def may_own_as_outsider(self, uid: int, inode: m.Inode) -> bool:
        """Whether the user is outside the ranges, and the inode, whose owner is shown as NOBODY, looks like its own."""
        grants = self._grants(inode)
        return bool(grants) and all(_is_outsider(grant, uid, is_marked=inode.is_marked) for grant in grants)

    def is_outsider_everywhere(self, uid: int) -> bool:
        """Whether under each grant the user owns all that is shown as NOBODY's without a mark."""
        return all(_is_outsider(grant, uid, is_marked=False) for grant in self._distinct)

    def shown_owner(self, account: m.Account) -> set[int]:
        """The ids with which this machine may see a user or a group."""
        shown = ids.shown_user if account.kind is m.AccountKind.USER else ids.shown_group
        return {shown(grant, account.id) for grant in self._distinct} or {account.id}

    def may_all_read(self, file: m.Inode) -> bool:
        """Whether any caller may read it that the kernel lets."""
        return not self.maps_ids or file.mode & ids.ALL_READ == ids.ALL_READ

    def may_open(self, who: m.Credentials, file: m.Inode, read: bool, write: bool) -> bool:
        mask = permission.READ * read | permission.WRITE * write
        for grant in self._grants(file):
            if write and grant.read_only:
                return False
            if grant.maps_ids and not (_shown_caller(grant, who) and _Caller(grant, who).may(file, mask)):
                return False
        return True

    def creator(self, who: m.Credentials, directory: m.Inode) -> m.Credentials | None:
        """The credentials with which the caller's files in the directory are committed. None: it may create none, or
        is an outsider, whose files the native extension would not show as its own."""
        if any(_is_outsider(grant, who.uid, is_marked=False) for grant in self._grants(directory)):
            return None
        request = m.Create(who, directory.ino, b"", 0, exclusive=True)
        allowed = self.allowed(request, lambda ino: directory, lambda name: None)
        return None if allowed is None else allowed.who

    def allowed[R: Message](
        self,
        request: R,
        find: Callable[[InodeId], m.Inode | None],
        child: Callable[[tuple[InodeId, bytes]], InodeId | None],
        maker: m.Credentials | None = None,
    ) -> R | None:
        """The request for a step, with its caller as the machine will see it. None: the leader has to decide.

        ``find`` returns an inode if it is known. ``child`` returns where a name leads; it must know a name that is
        replaced. ``maker``: the request is for a pending file, whose attributes are committed with these credentials.
        """
        asked: Any = request
        names = m.names_of(request)
        inodes = [one for ino in [name[0] for name in names] or [asked.ino] if (one := find(ino)) is not None]
        if len(inodes) < max(1, len(names)):
            return None
        numbers = [child(name) for name in names] if isinstance(request, m.Unlink | m.Rmdir | m.Rename) else []
        children = [None if ino is None else find(ino) for ino in numbers]
        if children.count(None) != numbers.count(None):
            return None
        callers: set[m.Credentials] = set()
        for grant in self._grants(inodes[0]):
            if grant.read_only:
                continue  # the leader grants no write lease there
            who = _as_shown(grant, asked.who, inodes, getattr(asked, "gid", None)) if grant.maps_ids else asked.who
            if who is None or (grant.maps_ids and not _allows(_Caller(grant, who), request, inodes, children)):
                return None
            callers.add(who)
        if len(callers) != 1:
            return None
        (mapped,) = callers
        if maker is not None and (mapped.uid != maker.uid or asked.gid not in (None, maker.gid)):
            return None
        return replace(request, who=mapped)


def _owner_of_root(grant: Grant) -> int:
    shown = ids.shown_caller(grant, m.ROOT_CREDENTIALS)
    return _NO_USER if shown is None or (grant.uids and shown[0] == NOBODY) else shown[0]
