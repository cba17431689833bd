"""Comparisons of permissions, against the checks of the metadata service for every user and set of groups."""

import random
import stat
from itertools import combinations

import pytest

from shoalfs.client.permissions import Permissions
from shoalfs.mds import messages as m
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.acl import AclEntry, Tag
from shoalfs.mds.model import permission

OWNER, USERS, GROUPS = 1, (2, 3), (10, 11, 12)
EVERYBODY = [
    m.Credentials(uid, 99, groups)
    for uid in (*USERS, 4)
    for count in range(4)
    for groups in combinations(GROUPS, count)
]


def some_permissions(chance, kind):
    def bits():
        return chance.choice([0, 1, 4, 5, 5, 7])

    users, groups = (
        [AclEntry(tag, bits(), one) for one in ids if chance.random() < 0.25]
        for tag, ids in ((Tag.USER, USERS), (Tag.GROUP, GROUPS))
    )
    mask = [AclEntry(Tag.MASK, bits())] if users or groups else []
    own = AclEntry(Tag.USER_OBJ, 7), AclEntry(Tag.GROUP_OBJ, bits()), AclEntry(Tag.OTHER, bits())
    entries = (own[0], *users, own[1], *groups, *mask, own[2])
    listed = acl.encode(entries) if mask else b""
    return Permissions(kind | acl.permission_bits(entries), OWNER, chance.choice(GROUPS), listed)


def admitted(one, mask=permission.READ):
    inode = m.Inode(1, one.mode, 1, one.uid, one.gid, *[0] * 9, acl=one.access_list)
    return {who for who in EVERYBODY if permission.permits(who, inode, mask)}


@pytest.mark.long
def test_copy_admits_no_reader_whom_a_source_or_its_place_shuts_out():
    chance, within = random.Random(1), 0
    for _ in range(600):
        usual, first, second = (some_permissions(chance, stat.S_IFREG) for _ in range(3))
        directory = some_permissions(chance, stat.S_IFDIR)
        copy = usual.for_copy([first, second], GROUPS[:2])
        assert admitted(copy) <= admitted(usual) & admitted(first) & admitted(second)
        assert copy.gid in (usual.gid, *GROUPS[:2])
        assert admitted(usual.for_copy([directory.for_contents()], None)) <= admitted(directory, permission.EXECUTE)
        assert first.is_private or admitted(first) == set(EVERYBODY)
        if usual.is_within(first):
            within += 1
            assert admitted(usual) <= admitted(first)
    assert within > 50


@pytest.mark.long
def test_copy_in_an_open_place_keeps_the_readers_of_its_source():
    chance = random.Random(2)
    for _ in range(300):
        source = some_permissions(chance, stat.S_IFREG)
        assert source.is_within(source)
        if source.depends_on_group or not source.access_list:
            assert admitted(Permissions(stat.S_IFREG | 0o644, OWNER, 12).for_copy([source], None)) == admitted(source)
