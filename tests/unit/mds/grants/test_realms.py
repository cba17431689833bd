"""Realms and grants in the state machine, and the walk that makes a realm while others change the tree."""

import errno
import random
from contextlib import suppress
from types import SimpleNamespace

import msgspec
import pytest

from harness.in_process.metadata import ROOT, Metadata
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.client import grants as calls
from shoalfs.mds.messages import grants as g
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import grants, realm
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.query import reads
from shoalfs.mds.store import keys, records

KEY = bytes(g.PERMIT_KEY_BYTES)


class Leader:
    """Answers an operator's calls from a state machine. ``meanwhile`` is called before each."""

    def __init__(self, fs, meanwhile=lambda: None):
        self._fs = fs
        self._meanwhile = meanwhile

    async def call(self, method, request):
        self._meanwhile()
        if method is m.MUTATE:
            reply = m.Mutated(0, tuple(self._fs.entry([(0, command) for command in request.commands])))
        elif method is g.CHANGE_GRANTS:
            self._fs.do(msgspec.structs.replace(request, key=KEY), session=0)
            reply = g.GrantsChanged()
        else:
            reply = self._fs.read(reads.resolve if method is m.RESOLVE else reads.readdir, request)
        return SimpleNamespace(body=msgspec.msgpack.decode(msgspec.msgpack.encode(reply), type=method.reply))


def entries(fs):
    """Each as its directory, its name and its inode."""
    with fs.store.read() as txn:
        rows = txn.range(*keys.all_of(b"D"))
        return [
            (keys.first_field(key), keys.name_of(key), inodes.load(txn, records.DENTRY.decode(key, value).ino))
            for key, value in rows
        ]


def named_below(fs, root):
    found, rows = {root}, entries(fs)
    while more := {inode.ino for parent, _, inode in rows if parent in found} - found:
        found |= more
    return found


def in_realm(fs, root):
    with fs.store.read() as txn:
        return {inode.ino for _, _, inode in entries(fs) if root in realm.enclosing(txn, inode.realm)}


def change_something(fs, chance, fixed):
    rows = [row for row in entries(fs) if row[2].ino not in fixed]
    directories = [ROOT_INODE, *fixed, *(inode.ino for _, _, inode in rows if inode.is_dir)]
    to = chance.choice(directories), b"%d" % chance.randrange(4)
    requests = [m.Mkdir(ROOT, *to, 0o755), m.Create(ROOT, *to, 0o644, True)]
    if rows:
        parent, name, inode = chance.choice(rows)
        requests += [m.Rename(ROOT, parent, name, *to, flags) for flags in (0, 0, m.RenameFlags.EXCHANGE)]
        requests += [m.Link(ROOT, inode.ino, parent, to[1]), m.Unlink(ROOT, parent, name)]
        requests += [m.Link(ROOT, inode.ino, *to)] * (chance.random() < 0.1)
    with suppress(PosixError):
        fs.do(chance.choice(requests))


@pytest.mark.long
async def test_realm_is_exactly_the_tree_whatever_changes_while_it_is_marked():
    granted = 0
    for seed in range(30):
        chance, fs = random.Random(seed), Metadata()
        outer = fs.mkdir(b"outer").ino
        roots = {b"/outer": outer, b"/outer/inner": fs.mkdir(b"inner", parent=outer).ino}

        def meanwhile(fs=fs, chance=chance, roots=roots):
            change_something(fs, chance, list(roots.values()))

        for _ in range(60):
            meanwhile()
        for path in chance.sample(sorted(roots), 2):
            try:
                await calls.allow(Leader(fs, meanwhile), "gpu", path)
            except PosixError as error:
                assert error.errno in (errno.EXDEV, errno.EBUSY), seed
                assert in_realm(fs, roots[path]) <= named_below(fs, roots[path]), seed
                continue
            granted += 1
            for _ in range(20):
                meanwhile()
            assert in_realm(fs, roots[path]) == named_below(fs, roots[path]), seed
        assert not fs.findings(), seed
    assert granted > 30


async def test_large_directory_is_marked_in_pages_and_only_once():
    fs = Metadata()
    team = fs.mkdir(b"team").ino
    for number in range(1_100):
        fs.create(b"%d" % number, parent=team)
    await calls.allow(Leader(fs), "gpu", b"/team")
    assert len(in_realm(fs, team)) == 1_101
    before = fs.machine.applied_index
    await calls.allow(Leader(fs), "second", b"/team")
    assert fs.machine.applied_index == before + 1


def test_file_is_marked_only_with_all_its_names_inside():
    fs = Metadata()
    team = fs.mkdir(b"team").ino
    file = fs.create(b"f", parent=team).ino
    fs.do(m.Link(ROOT, file, ROOT_INODE, b"outside"))
    for names in ([(team, b"f")], [(team, b"f")] * 2, [(team, b"f"), (ROOT_INODE, b"outside")], [(-1, b"f")]):
        fs.do(g.MarkRealm(team, tuple(names)), session=0)
        assert in_realm(fs, team) == {team}
    with pytest.raises(PosixError, match="no realm"):
        fs.do(g.ChangeGrants(g.Allow("gpu", g.Grant(b"/team", team)), key=KEY), session=0)


async def test_restored_file_gets_the_realm_of_its_new_place():
    fs = Metadata()
    fs.do(m.Upkeep(trash_retention_ms=1_000_000), session=0)
    team = fs.mkdir(b"team").ino
    old, own = fs.create(b"old", parent=team).ino, fs.create(b"own", parent=team).ino
    fs.do(m.Unlink(ROOT, team, b"old"))
    await calls.allow(Leader(fs), "gpu", b"/team")
    fs.do(m.Unlink(ROOT, team, b"own"))
    fs.do(m.RestoreTrash(old), session=0)
    fs.do(m.RestoreTrash(own, ROOT_INODE, b"outside"), session=0)
    assert in_realm(fs, team) == {team, old}


async def test_serial_changes_with_the_terms_only_and_a_name_has_a_limit():
    fs = Metadata()

    def serials():
        with fs.store.read() as txn:
            return [grant.serial for grant in grants.restrictions(txn, "gpu").grants]

    for number in range(g.GRANTS_PER_NAME_MAX + 1):
        fs.mkdir(b"%d" % number)
    for read_only, expected in ((False, [1]), (False, [1]), (True, [2]), (False, [3])):
        await calls.allow(Leader(fs), "gpu", b"/0", read_only=read_only)
        assert serials() == expected
    with pytest.raises(PosixError, match="at most 256 grants"):
        for number in range(g.GRANTS_PER_NAME_MAX + 1):
            await calls.allow(Leader(fs), "gpu", b"/%d" % number)
    assert len(set(serials())) == g.GRANTS_PER_NAME_MAX


def test_networks_for_cleartext_are_not_stored_by_older_entries():
    fs, networks = Metadata(), ("10.1.0.0/16",)
    with fs.store.write() as txn:
        made = records.FORMAT.require(txn, keys.FORMAT)
        records.FORMAT.store(txn, keys.FORMAT, msgspec.structs.replace(made, cluster_version=14))
    fs.machine = Machine(fs.store, OnDamage.REFUSE)

    def stored_after(version, **changes):
        command = m.command_of(m.Op.CHANGE_GRANTS, g.ChangeGrants(key=KEY, **changes))
        fs.apply(encode_entry(fs.now_ns, [(0, command)], cluster_version=version))
        return msgspec.msgpack.decode(fs.read(lambda txn, key: txn.get(key), keys.GRANT_POLICY))

    assert stored_after(14, enforce=True, cleartext_networks=networks) == [KEY, 1, True]
    assert stored_after(15, cleartext_networks=networks) == [KEY, 2, True, [*networks]]
    assert stored_after(15, enforce=False) == [KEY, 3, False, [*networks]]
    assert stored_after(15, cleartext_networks=()) == [KEY, 4, False]
