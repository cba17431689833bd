"""Users and groups of a machine as the cluster stores them, and back. Pure.

An id that a grant does not map is NOBODY, in both directions. A machine's root can claim any of its users, so the ids
that a grant maps are what it confines the machine to.
"""

import errno
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.mds import messages as m
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.grants import NOBODY, Grant, IdRange
from shoalfs.mds.model import permission
from shoalfs.mds.model.access.grants import last_stored

Ranges = tuple[IdRange, ...]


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
    return replace(
        inode,
        uid=_shown(grant.uids, inode.uid),
        gid=_shown(grant.gids, inode.gid),
        acl=shown_list(grant, inode.acl),
        default_acl=shown_list(grant, inode.default_acl),
    )


def some_user_may(grant: Grant, inode: m.Inode, mask: int) -> bool:
    """Whether a user that the machine can claim has these permissions, or owns the inode and so could take them."""
    if _can_claim(grant, grant.uids, inode.uid):
        return True
    return any(permission.permits(who, inode, mask) for who in _claims(grant, inode))


def _can_claim(grant: Grant, ranges: Ranges, stored: int) -> bool:
    number = _local(ranges, stored)
    return stored == NOBODY or (number is not None and _stored(grant, ranges, number) is not None)


def _claims(grant: Grant, inode: m.Inode) -> Iterator[m.Credentials]:
    """One caller for each class of the inode's permissions that the machine can get into."""
    entries = acl.decode(inode.acl) if inode.acl else ()
    yield m.Credentials(NOBODY, NOBODY)
    for uid in (0, *(one.id for one in entries if one.tag is acl.Tag.USER)):
        if _can_claim(grant, grant.uids, uid):
            yield m.Credentials(uid, NOBODY)
    for gid in (inode.gid, *(one.id for one in entries if one.tag is acl.Tag.GROUP)):
        if _can_claim(grant, grant.gids, gid):
            yield m.Credentials(NOBODY, gid)
