"""Who may use a copy: its group, its access control list and its other attributes. Pure.

A copy is open to no user to whom its source was closed, whatever group and default list its new directory has.
"""

import stat
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Final

from shoalfs.base.errors import PosixError
from shoalfs.client.transfer.entries import Entry
from shoalfs.mds.messages import ACL_ACCESS, ACL_NAMES, acl
from shoalfs.mds.messages.acl import AclEntry, Tag

OTHER_GROUP: Final = "these cannot keep their group, so the new one gets only the rights of other users: see chgrp(1)"


def _of_mode(mode: int) -> acl.Acl:
    return AclEntry(Tag.USER_OBJ, mode >> 6 & 7), AclEntry(Tag.GROUP_OBJ, mode >> 3 & 7), AclEntry(Tag.OTHER, mode & 7)


def _list_of(entry: Entry) -> acl.Acl:
    with suppress(PosixError):  # the target refuses an invalid one
        return acl.decode(entry.xattrs.get(ACL_ACCESS, b"")) or _of_mode(entry.mode)
    return _of_mode(entry.mode)


def _group_bits(entry: Entry) -> int:
    return next(one.permissions for one in _list_of(entry) if one.tag is Tag.GROUP_OBJ) & entry.mode >> 3


def depends_on_group(entry: Entry) -> bool:
    """Whether its group decides who may read or enter it."""
    return bool((_group_bits(entry) ^ entry.mode) & 0o5)


def is_open_to_all(directory: Entry) -> bool:
    return directory.mode & 0o055 == 0o055 and ACL_ACCESS not in directory.xattrs


def denies_reading(mode: int, access_list: bytes) -> bool:
    """Whether some user other than its owner may not read the file, or list and enter the directory."""
    needed = 0o5 if stat.S_ISDIR(mode) else 0o4
    entries = (*_of_mode(mode), *_list_of(Entry(b"", mode, xattrs={ACL_ACCESS: access_list})))
    return any(one.permissions & needed != needed for one in entries if one.tag is not Tag.USER_OBJ)


def keep_group(entry: Entry, groups: Container[int] | None) -> bool:
    """Keep its group if that is among ``groups``; None stands for all. Otherwise the copy will have another group, so
    that group and the other users get only what both had. Returns whether that has taken rights away."""
    if entry.group is None or groups is None or entry.group in groups:
        return False
    entry.group, before, both = None, _list_of(entry), _group_bits(entry) & entry.mode
    after = tuple(one._replace(permissions=both) if one.tag in (Tag.GROUP_OBJ, Tag.OTHER) else one for one in before)
    entry.mode = entry.mode & ~0o777 | acl.permission_bits(after)
    if ACL_ACCESS in entry.xattrs:
        entry.xattrs = entry.xattrs | {ACL_ACCESS: acl.encode(after)}
    return after != before


def attribute_changes(
    entry: Entry, present: Iterable[bytes], is_removed: Callable[[bytes], bool] | None
) -> list[tuple[bytes, bytes | None]]:
    """What to set, or with None to remove, on a file that has the attributes ``present``. Of those that the entry
    lacks, the access list always goes. It is replaced by the mode in one step: its mask might open the file to the
    group. The lists come last, because they may take away the right to set the others."""
    changes: dict[bytes, bytes | None] = dict(entry.xattrs)
    for name in present:
        if name == ACL_ACCESS:
            changes.setdefault(name, acl.encode(_of_mode(entry.mode)))
        elif is_removed is not None and is_removed(name):
            changes.setdefault(name, None)
    return sorted(changes.items(), key=lambda change: (change[0] in ACL_NAMES, change[1] is not None))
