"""Who may use a copy: its group, its access control list and its other attributes.

A copy is open to no user to whom its source was closed, whatever group and default list its new directory has.
"""

from collections.abc import Callable, Container, Iterable
from typing import Final

from shoalfs.client.permissions import Permissions
from shoalfs.mds.messages import ACL_ACCESS, ACL_NAMES, acl
from shoalfs.transfer.entries import Entry

OTHER_GROUP: Final = "these cannot keep their group, so the new one gets only the rights of other users: see chgrp(1)"


def is_open_to_all(directory: Entry) -> bool:
    return directory.mode & 0o055 == 0o055 and ACL_ACCESS not in directory.xattrs


def keep_group(entry: Entry, groups: Container[int] | None) -> bool:
    """Keep its group if that is known, and among ``groups``; None stands for all. Otherwise the copy will have another
    group, so that group and the other users get only what both had. Returns whether that has taken rights away."""
    if entry.group is not None and (groups is None or entry.group in groups):
        return False
    before, entry.group = entry.permissions, None
    after = before._replace(gid=None).restricted_to(before)
    if after.entries == before.entries:
        return False
    entry.mode = after.mode
    if ACL_ACCESS in entry.xattrs:
        entry.xattrs = entry.xattrs | {ACL_ACCESS: acl.encode(after.entries)}
    return True


def attribute_changes(
    entry: Entry, present: Iterable[bytes], is_removed: Callable[[bytes], bool] | None
) -> list[tuple[bytes, bytes | None]]:
    """What to set, or with None to remove, on a file that has the attributes ``present``. Of those that the entry
    lacks, the access list always goes. It is replaced by the mode in one step: its mask might open the file to the
    group. The lists come last, because they may take away the right to set the others."""
    changes: dict[bytes, bytes | None] = dict(entry.xattrs)
    for name in present:
        if name == ACL_ACCESS:
            changes.setdefault(name, acl.encode(Permissions(entry.mode).entries))
        elif is_removed is not None and is_removed(name):
            changes.setdefault(name, None)
    return sorted(changes.items(), key=lambda change: (change[0] in ACL_NAMES, change[1] is not None))
