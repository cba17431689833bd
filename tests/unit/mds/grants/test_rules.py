"""Nothing that a client may send lacks a decision for narrowed ones; and the rules that need no server."""

import random
import typing

import pytest

from harness.in_process.metadata import ROOT, Metadata, command
from shoalfs.base import permit
from shoalfs.base.ids import ROOT_INODE, InodeId, chunk_id
from shoalfs.base.method import Method
from shoalfs.mds import messages as m
from shoalfs.mds.grants import commands, replies, requests
from shoalfs.mds.grants.reach import Reach, RestrictedClient
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.grants import NOBODY, Grant, Grants, IdRange, MarkRealm
from shoalfs.mds.messages.insight import GET_CONTENTION, GetContention
from shoalfs.mds.model import permission
from shoalfs.mds.model.access import ids
from shoalfs.mds.ops.table import OPERATIONS

KEY = bytes(range(32))


def test_every_method_of_clients_has_a_rule_or_is_refused_on_purpose():
    methods = {one for one in vars(m).values() if isinstance(one, Method) and m.CLIENT in one.roles}
    assert methods - requests.RULES.keys() - requests.FOR_ALL == {m.MUTATE, m.READ_CHANGES}
    for method in requests.FOR_ALL - {m.RELEASE}:
        assert "InodeId" not in str(typing.get_type_hints(method.request)), method


def test_every_inode_in_an_operation_of_clients_is_checked():
    apart = {(m.Create, "ino"), (m.PutFile, "ino"), (m.CloneRange, "source"), (m.PurgeOwn, "ino")}
    of_clients = {op: row.request for op, row in OPERATIONS.items() if m.CLIENT in row.senders}
    assert of_clients == {op: footprint.request for op, footprint in m.FOOTPRINTS.items()}
    for op, request in of_clients.items():
        named = {name for name, kind in typing.get_type_hints(request).items() if kind is InodeId}
        assert {name for name in named if (request, name) not in apart} == set(m.FOOTPRINTS[op].changed)


@pytest.fixture
def fs():
    fs = Metadata()
    fs.team = fs.mkdir(b"team").ino
    fs.do(MarkRealm(fs.team, is_last=True), session=0)
    fs.restricted = RestrictedClient("gpu", Grants((Grant(b"/team", fs.team, serial=1),)))
    return fs


@pytest.mark.parametrize(("mode", "is_leased"), [(0o644, True), (0o640, False)])
def test_mapped_ids_lease_only_what_all_may_read_to_a_client_that_asks_to_write(fs, mode, is_leased):
    ino = fs.create(b"f", parent=fs.team).ino
    fs.do(m.SetAttr(ROOT, ino, mode=mode, uid=1000, gid=1000))
    squashed = RestrictedClient("gpu", Grants((Grant(b"/team", fs.team, serial=1, squashes_root=True),)))
    with fs.store.read() as txn:
        reach = Reach(txn, squashed)
        inode = reach.find(ino)
        assert requests.RULES[m.FETCH_FILES](reach, m.FetchFiles(fs.session, (ino,))).inos == (ino * is_leased,)
        assert replies.adjusted(reach, m.OPEN, None, m.Opened(inode, True, True)) == m.Opened(
            inode, is_leased, is_leased
        )
        listings = m.Listings((m.Listing((m.DirEntry(3, b"f", inode),), eof=True), None))
        assert replies.adjusted(reach, m.READDIR_MANY, None, listings).items[0].unleased == (
            () if is_leased else (ino,)
        )
        listed = requests.RULES[m.READDIR_MANY](reach, m.ReadDirMany(ROOT, (fs.team, ROOT_INODE), fs.session))
        assert (listed.who.uid, listed.inos) == (NOBODY, (fs.team, 0))


def test_retry_gets_its_recorded_outcome_although_its_directory_is_gone(fs):
    sub = fs.mkdir(b"sub", parent=fs.team).ino
    fs.create(b"f", parent=sub)
    unlink = command(m.Unlink(ROOT, sub, b"f"), slot=7, seq=1)
    (first,) = fs.entry([(fs.session, unlink)])
    fs.do(m.Rmdir(ROOT, fs.team, b"sub"))
    fs.do(m.Reap(sub), session=0)
    with fs.store.read() as txn:
        assert commands.admitted(Reach(txn, fs.restricted), fs.session, unlink) == first
        assert commands.admitted(Reach(txn, fs.restricted), fs.session, command(m.Unlink(ROOT, sub, b"f"), seq=99)).code


def test_session_reclaims_from_a_new_leader_only_what_is_covered(fs):
    own, foreign = fs.create(b"f", parent=fs.team).ino, fs.create(b"f").ino
    unborn = fs.do(m.ReserveInodes(1)).first_ino
    inos = (own, foreign, ROOT_INODE, unborn, unborn + 1)
    locks = tuple(m.Lock(ino, True, 1, 0, 1, m.LockKind.WRITE, 1) for ino in inos)
    with fs.store.read() as txn:
        reach = Reach(txn, fs.restricted)
        renew = requests.RULES[m.RENEW](reach, m.Renew(fs.session, inos, inos))
        told = requests.RULES[m.RECLAIM_LOCKS](reach, m.ReclaimLocks(fs.session, 1, locks))
        assert requests.RULES[GET_CONTENTION](reach, GetContention(inos, 1)).inos == (own,)
    assert renew.opens == renew.writes == tuple(lock.ino for lock in told.locks) == (own, unborn)
    assert reach.used == {1}


def test_damaged_command_is_refused_or_names_only_what_is_covered(fs):
    chance = random.Random(20)
    foreign = fs.create(b"f")
    fs.create(b"f", parent=fs.team)
    samples = [m.Rename(ROOT, fs.team, b"f", fs.team, b"g"), m.Create(ROOT, fs.team, b"f", 0o644, False)]
    samples += [m.SetAttr(ROOT, fs.team, mode=0o700), m.CommitExtents(fs.team, (fs.extent(1 << 50, 0, 1),), ())]
    for seq in range(1, 2_000):
        sample = command(chance.choice(samples))
        body = bytearray(bytes(sample.body))
        body[chance.randrange(len(body))] = chance.choice((0, 1, foreign.ino, 0xFF, chance.randrange(256)))
        with fs.store.read() as txn:
            damaged = m.Command(9, seq, sample.op, type(sample.body)(bytes(body)))
            admitted = commands.admitted(Reach(txn, fs.restricted), fs.session, damaged)
        if isinstance(admitted, m.Command):
            fs.entry([(fs.session, admitted)])
    with fs.store.read() as txn:
        reach = Reach(txn, fs.restricted)
        assert (reach.find(foreign.ino), reach.find(ROOT_INODE).size_bytes) == (foreign, 2)


def test_some_user_may_is_what_some_user_of_the_machine_may():
    chance, tag = random.Random(20), acl.Tag
    for _ in range(2_000):
        ranges = chance.choice(((), (IdRange(0, 1, 2),), (IdRange(1, 2, 0),)))
        grant = Grant(b"/", ROOT_INODE, squashes_root=not ranges or chance.random() < 0.5, uids=ranges, gids=ranges)
        listed = tuple(
            acl.AclEntry(one, chance.randrange(8), chance.randrange(5))
            for one in (tag.USER_OBJ, tag.USER, tag.GROUP_OBJ, tag.GROUP, tag.MASK, tag.OTHER)
        )
        mode, uid, gid = 0o100000 | acl.permission_bits(listed), chance.randrange(5), chance.randrange(5)
        inode = m.Inode(2, mode, 1, uid, gid, *[0] * 9, acl=chance.choice((b"", acl.encode(listed))))
        callers = [ids.caller(grant, m.Credentials(u, g, is_checked=True)) for u in range(6) for g in range(6)]
        for mask in (permission.READ, permission.WRITE):
            expected = any(who.uid == uid or permission.permits(who, inode, mask) for who in callers)
            assert ids.some_user_may(grant, inode, mask) == expected, (grant, inode)
    assert ids.caller(Grant(b"/", ROOT_INODE, squashes_root=True), ROOT) == m.Credentials(NOBODY, NOBODY)


def test_permit_holds_for_its_own_name_chunk_and_bytes_only():
    chunk, serials = chunk_id(3, 100), {7: True}
    for signed in (permit.of_chunk(KEY, "gpu", 7, chunk), permit.of_range(KEY, "gpu", 100, 1)):
        assert permit.allows(KEY, "gpu", serials, signed, chunk, writes=False)
        for key, name, held, other in [
            (bytes(32), "gpu", serials, chunk),
            (KEY, "gpu2", serials, chunk),
            (KEY, "gpu", {}, chunk),
            *((KEY, "gpu", serials, other) for other in (chunk + 1, chunk - 1, -1, 1 << 64)),
        ]:
            assert not permit.allows(key, name, held, signed, other, writes=False)
        for bit in range(len(signed) * 8):
            flipped = (int.from_bytes(signed) ^ 1 << bit).to_bytes(len(signed))
            assert not permit.allows(KEY, "gpu", serials, flipped, chunk, writes=False)
