"""Users and groups of a machine as the cluster stores them, and back. Pure.

An id that a grant does not map is NOBODY, in both directions. A machine's root can claim any of its users, so the ids
that a grant maps are what it confines the machine to.

So an owner that is shown as NOBODY may be the user that the machine's NOBODY is stored as, or any user that the grant
does not map. A shown inode ``is_marked`` in the second case.
"""

import errno
from collections.abc import Callable, Iterator
from itertools import chain, count, islice, product
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.mds import messages as m
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.grants import NOBODY, Grant, IdRange
from shoalfs.mds.model import permission
from shoalfs.mds.model.access.grants import last_stored

Ranges = tuple[IdRange, ...]
ALL_READ: Final = 0o444


def _stored(grant: Grant, ranges: Ranges, number: int) -> int | None:
    if number == 0 and grant.squashes_root:
        return None
    if not ranges:
        return number
    return next((one.stored + number - one.first for one in ranges if one.first <= number <= one.last), None)


def _stored_or_nobody(grant: Grant, ranges: Ranges, number: int) -> int:
    stored = _stored(grant, ranges, number)
    return NOBODY if stored is None else stored


def _local(ranges: Ranges, stored: int) -> int | None:
    if not ranges:
        return stored
    return next((one.first + stored - one.stored for one in ranges if one.stored <= stored <= last_stored(one)), None)


def _shown(ranges: Ranges, stored: int) -> int:
    number = _local(ranges, stored)
    return NOBODY if number is None else number


def caller(grant: Grant, who: m.Credentials) -> m.Credentials:
    """The leader checks its permissions, whatever the machine's kernel has allowed."""
    groups = (_stored(grant, grant.gids, gid) for gid in who.groups)
    return m.Credentials(
        _stored_or_nobody(grant, grant.uids, who.uid),
        _stored_or_nobody(grant, grant.gids, who.gid),
        tuple(gid for gid in groups if gid is not None),
    )


def named(grant: Grant, ranges: Ranges, number: int) -> int:
    """An id that a request gives to a file. Raises EINVAL if it is not mapped, as Linux does in a user namespace."""
    if not ranges:
        return number
    stored = _stored(grant, ranges, number)
    if stored is None:
        raise PosixError(errno.EINVAL, f"the grant does not map id {number}")
    return stored


def stored_list(grant: Grant, value: bytes) -> bytes:
    """An access control list that a request sets. Raises as :func:`named` and :func:`acl.decode`."""
    return _each_id(grant, value, lambda ranges, number: named(grant, ranges, number))


def shown_user(grant: Grant, uid: int) -> int:
    return _shown(grant.uids, uid)


def shown_group(grant: Grant, gid: int) -> int:
    return _shown(grant.gids, gid)


def shown_list(grant: Grant, value: bytes) -> bytes:
    return _each_id(grant, value, _shown)


def _each_id(grant: Grant, value: bytes, convert: Callable[[Ranges, int], int]) -> bytes:
    ranges = {acl.Tag.USER: grant.uids, acl.Tag.GROUP: grant.gids}
    entries = acl.decode(value) if value else ()
    mapped = (one._replace(id=convert(ranges[one.tag], one.id)) if one.tag in ranges else one for one in entries)
    return acl.encode(tuple(mapped)) or value


def shown(grant: Grant, inode: m.Inode) -> m.Inode:
    if not grant.uids and not grant.gids:
        return inode
    uid = _shown(grant.uids, inode.uid)
    return replace(
        inode,
        uid=uid,
        is_marked=uid == NOBODY and inode.uid != _unshown(grant.uids, NOBODY),
        gid=_shown(grant.gids, inode.gid),
        acl=shown_list(grant, inode.acl),
        default_acl=shown_list(grant, inode.default_acl),
    )


def _unshown(ranges: Ranges, number: int) -> int:
    if not ranges:
        return number
    return next((one.stored + number - one.first for one in ranges if one.first <= number <= one.last), NOBODY)


def shown_caller(grant: Grant, who: m.Credentials) -> tuple[int, int] | None:
    """The owner and group that the machine sees on the caller's new files. None: a request with these ids would be
    that of another caller."""
    stored = caller(grant, m.Credentials(who.uid, who.gid))
    uid, gid = _shown(grant.uids, stored.uid), _shown(grant.gids, stored.gid)
    return (uid, gid) if caller(grant, m.Credentials(uid, gid)) == stored else None


def is_outsider(grant: Grant, uid: int, *, is_marked: bool) -> bool:
    """Whether the user is outside the grant's ranges, and its files are shown as NOBODY's with this mark. Not root,
    whose files the kernel does not compare with its id."""
    if not uid or not grant.uids or _stored(grant, grant.uids, uid) is not None:
        return False
    return _local(grant.uids, NOBODY) in (None, NOBODY) and is_marked == (_unshown(grant.uids, NOBODY) != NOBODY)


def unshown(grant: Grant, who: m.Credentials, inode: m.Inode) -> tuple[m.Inode, ...]:
    """The stored inodes that may be shown so, as far as they differ for this stored caller. Empty if there are too
    many."""
    if not grant.uids and not grant.gids:
        return (inode,)
    own = {who.uid, who.gid, *who.groups}
    other = next(number for number in count(1) if number not in own)

    def candidates(ranges: Ranges, number: int) -> tuple[int, ...]:
        stored = _unshown(ranges, number)
        return (other, stored) if ranges and number == NOBODY and stored in own else (stored,)

    ranges = {acl.Tag.USER: grant.uids, acl.Tag.GROUP: grant.gids}
    if any(len(candidates(ranges[one.tag], one.id)) > 1 for one in named_entries(inode)):
        return ()
    uid = other if grant.uids and inode.is_marked else _unshown(grant.uids, inode.uid)
    listed = _each_id(grant, inode.acl, _unshown)
    return tuple([replace(inode, uid=uid, gid=gid, acl=listed) for gid in candidates(grant.gids, inode.gid)])


def named_entries(inode: m.Inode) -> list[acl.AclEntry]:
    """Return the entries of an inode's access control list that name a user or a group."""
    return [one for one in acl.decode(inode.acl) if one.tag in (acl.Tag.USER, acl.Tag.GROUP)] if inode.acl else []


def has_plain_list(grant: Grant, inode: m.Inode) -> bool:
    """Whether a mount can decide who may read the file without looking at its access control list: the list takes
    nothing from what the mode gives to all, and the kernel does not mistake a group in it."""
    groups = {_shown(grant.gids, one.id) for one in named_entries(inode) if one.tag is acl.Tag.GROUP}
    return not inode.acl or (inode.mode & ALL_READ != ALL_READ and groups.isdisjoint((0, NOBODY)))


def some_user_may(grant: Grant, inode: m.Inode, mask: int) -> bool:
    """Whether a user that the machine can claim has these permissions, or owns the inode and so could take them."""
    if _can_claim(grant, grant.uids, inode.uid):
        return True
    return any(permission.permits(who, inode, mask) for who in _claims(grant, inode))


def _can_claim(grant: Grant, ranges: Ranges, stored: int) -> bool:
    number = _local(ranges, stored)
    return stored == NOBODY or (number is not None and _stored(grant, ranges, number) is not None)


def _claims(grant: Grant, inode: m.Inode) -> Iterator[m.Credentials]:
    """A caller for each class of the inode's permissions that the machine can get into."""
    yield m.Credentials(NOBODY, NOBODY)
    entries = named_entries(inode)
    users = {0, *(one.id for one in entries if one.tag is acl.Tag.USER)}
    groups = {inode.gid, *(one.id for one in entries if one.tag is acl.Tag.GROUP)}
    any_users, any_groups = _unnamed(grant, grant.uids, users), _unnamed(grant, grant.gids, groups)
    for uid, gid in (*product(any_users, (*groups, *any_groups)), *product(users, (inode.gid, *any_groups))):
        if _can_claim(grant, grant.uids, uid) and _can_claim(grant, grant.gids, gid):
            yield m.Credentials(uid, gid)


def _unnamed(grant: Grant, ranges: Ranges, named_ones: set[int]) -> tuple[int, ...]:
    """Return stored ids that an inode does not name: NOBODY and, since the inode may name that, one of the machine."""
    stored = chain.from_iterable(range(one.stored, last_stored(one) + 1) for one in ranges) if ranges else count(1)
    others = (one for one in stored if one not in named_ones and one != NOBODY and _can_claim(grant, ranges, one))
    return NOBODY, *islice(others, 1)
