"""Permissions: which users a file's mode, group and access control list admit, and how two of them compare. Pure.

Who is in which group is unknown here, so each answer holds for every membership. Owners are left out: they can change
the permissions anyway.
"""

import stat
from collections.abc import Container, Sequence
from contextlib import suppress
from functools import reduce
from operator import and_, or_
from typing import Final, NamedTuple

from shoalfs.base.errors import PosixError
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.acl import AclEntry, Tag

_ALL: Final = 0o7
_MASKED: Final = (Tag.USER, Tag.GROUP_OBJ, Tag.GROUP)


class Permissions(NamedTuple):
    """``mode`` is as st_mode. An unknown ``gid`` equals no other."""

    mode: int
    uid: int | None = None
    gid: int | None = None
    access_list: bytes = b""

    @property
    def entries(self) -> acl.Acl:
        """The list that Linux goes by: with an empty mask, or without a list, that of the mode."""
        with suppress(PosixError):  # no filesystem stores an invalid one
            if self.access_list and self.mode & stat.S_IRWXG and (found := acl.decode(self.access_list)):
                return acl.with_mode(found, self.mode)
        bits = (Tag.USER_OBJ, self.mode >> 6), (Tag.GROUP_OBJ, self.mode >> 3), (Tag.OTHER, self.mode)
        return tuple(AclEntry(tag, permissions & _ALL) for tag, permissions in bits)

    @property
    def is_private(self) -> bool:
        """Whether some user may not read the file, or list and enter the directory."""
        return any(bits & self._reading != self._reading for _, bits in self._granted())

    @property
    def depends_on_group(self) -> bool:
        """Whether its group decides who may read or enter it."""
        return any((bits ^ self.mode) & 0o5 for entry, bits in self._granted() if entry.tag is Tag.GROUP_OBJ)

    def is_within(self, limit: Permissions) -> bool:
        """Whether all users who may read, list or enter this may do the same with ``limit``."""
        return not any(bits & ~self._least(entry, limit) & self._reading for entry, bits in self._granted())

    def restricted_to(self, limit: Permissions) -> Permissions:
        """These permissions, restricted so that no user has more access than ``limit`` gives."""
        granted = dict(self._granted())
        left = {entry: bits & self._least(entry, limit) for entry, bits in granted.items()}
        if left == granted:
            return self
        mask = reduce(or_, (bits for entry, bits in left.items() if entry.tag in _MASKED))
        if not mask and any(left.values()):  # Linux would ignore the list, and admit the users whom it shuts out
            mask = self.mode >> 3 & _ALL
        entries = tuple(
            one._replace(permissions=mask if one.tag is Tag.MASK else left.get(one, one.permissions))
            for one in self.entries
        )
        listed = b"" if acl.is_minimal(entries) else acl.encode(entries)
        return self._replace(mode=self.mode & ~0o777 | acl.permission_bits(entries), access_list=listed)

    def for_copy(self, sources: Sequence[Permissions], groups: Container[int] | None) -> Permissions:
        """The permissions of a copy that would have these, if it may admit only users whom all ``sources`` admit.

        It takes the group and the list of a source where that keeps its readers. ``groups``: those that the user may
        give to a file; None stands for all.
        """
        closed = [one for one in sources if not self.is_within(one)]
        if not closed:
            return self
        first = closed[0]
        takes_group = first.gid is not None and first.depends_on_group and (groups is None or first.gid in groups)
        mode, gid = self.mode & ~0o77 | first.mode & 0o77, first.gid if takes_group else self.gid
        return reduce(Permissions.restricted_to, (self, *sources), Permissions(mode, self.uid, gid, first.access_list))

    def for_contents(self) -> Permissions:
        """The limit that a directory sets for what is in it: none for those who may enter, and nothing for others."""
        granted = dict(self._granted())
        entries = tuple(one._replace(permissions=_ALL * (granted.get(one, _ALL) & 1)) for one in self.entries)
        return self._replace(mode=self.mode & ~0o777 | acl.permission_bits(entries), access_list=acl.encode(entries))

    @property
    def _reading(self) -> int:
        return 0o5 if stat.S_ISDIR(self.mode) else 0o4

    def _granted(self) -> list[tuple[AclEntry, int]]:
        """The entries of users other than the owner, each with what the mask leaves of it."""
        mask = self.mode >> 3
        return [
            (one, one.permissions & mask if one.tag in _MASKED else one.permissions)
            for one in self.entries
            if one.tag not in (Tag.USER_OBJ, Tag.MASK)
        ]

    def _named(self) -> tuple[dict[int | None, int], dict[int | None, int]]:
        """What it grants to each user and to each group that has an entry."""
        users, groups = dict[int | None, int](), dict[int | None, int]()
        for entry, bits in self._granted():
            if entry.tag is Tag.USER:
                users.setdefault(entry.id, bits)
            elif entry.tag is not Tag.OTHER:
                gid = entry.id if entry.tag is Tag.GROUP else self.gid
                groups[gid] = groups.get(gid, 0) | bits
        return users, groups

    def _least(self, entry: AclEntry, limit: Permissions) -> int:
        """What ``limit`` grants to every user for whom this entry decides."""
        (own_users, own_groups), (users, groups) = self._named(), limit._named()
        own_groups.pop(None, None)
        to_anyone = reduce(and_, groups.values(), limit.mode & _ALL)
        if entry.tag is Tag.USER:
            return _ALL if entry.id in (self.uid, limit.uid) else users.get(entry.id, to_anyone)
        # A user whom only the limit names may be in any group.
        named = [bits for uid, bits in users.items() if uid not in (*own_users, self.uid, limit.uid)]
        if entry.tag is Tag.OTHER:
            named += [bits for gid, bits in groups.items() if gid not in own_groups]
            return reduce(and_, named, limit.mode & _ALL)
        gid = entry.id if entry.tag is Tag.GROUP else self.gid
        return reduce(and_, named, to_anyone if gid is None else groups.get(gid, to_anyone))
