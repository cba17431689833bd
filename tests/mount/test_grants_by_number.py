"""A narrowed client that names inodes and chunks by their numbers, as no mount does: real daemons refuse it."""

import errno
import os
import random
from types import SimpleNamespace

import msgspec
import pytest

from harness.daemons.certified import Certified
from harness.in_process.metadata import OP_OF, command
from shoalfs.base.errors import BadMessage, ChunkNotReserved, NotAllowed, PosixError, ShoalError
from shoalfs.base.ids import ROOT_INODE, chunk_id, chunk_pg
from shoalfs.chunkserver.client import local_messages
from shoalfs.chunkserver.client import messages as c
from shoalfs.chunkserver.client.chunk_client import hash_chunk
from shoalfs.mds import messages as m
from shoalfs.mds.client import grants, permits
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages.grants import IdRange, PermittedChunks
from shoalfs.mds.ops.table import OPERATIONS

ROOT = m.ROOT_CREDENTIALS
LARGE = random.Random(20).randbytes(200_000)


@pytest.fixture(scope="module")
def site():
    with Certified() as site:
        site.run("trash", "retention", "1h")
        with site.connect("admin") as client:
            for name in ("team", "other"):
                client.mkdir(name)
                client.write(f"{name}/small", name.encode(), mode=0o600)
                client.write(f"{name}/large", LARGE, mode=0o600, durable=True)
                client.write(f"{name}/trashed", b"removed")
                client.symlink("small", f"{name}/link")
                paths = {"dir": name} | {file: f"{name}/{file}" for file in ("small", "large", "trashed", "link")}
                inos = {kind: client.stat(path, follow_symlinks=False).ino for kind, path in paths.items()}
                setattr(site, name, SimpleNamespace(**inos))
            site.allow("first", "/team")
            for name in ("team", "other"):
                client.unlink(f"{name}/trashed")
        yield site
        site.run("fsck")


async def operator(site, function, *arguments, **options):
    """Returns when all chunkservers have confirmed the change."""
    async with site.network("admin", m.ADMIN) as network:
        leader = LeaderFinder(network, [site.node], 30_000)
        changed = await function(leader, *arguments, **options)
        while changed.chunkservers_behind:
            changed = await grants.enforce(leader, False)  # changes nothing, and waits again


@pytest.fixture
async def name(site):
    name = site.machine()
    await operator(site, grants.allow, name, b"/team")
    return name


async def code(session, method, request):
    try:
        await session.read(method, request)
    except ShoalError as error:
        return error.errno
    return 0


async def refusal(session, request):
    """What the mutation raises; None if it is applied."""
    op = OP_OF[type(request)]
    try:
        await session.mutate(op, request, OPERATIONS[op].reply)
    except ShoalError as error:
        return error
    return None


async def first_extent(session, ino):
    return (await session.read(m.GET_EXTENTS, m.GetExtents(ino, 0, 1))).body.extents[0]


def holders(session, chunk):
    group = next(group for group in session.map.groups if group.id == chunk_pg(chunk))
    return [target for target in session.map.targets if target.id in group.targets]


async def is_served(session, target, method, request, payload=b""):
    try:
        await session.network.call(target.address, method, request, payload)
    except NotAllowed:
        return False
    return True


def reads_of(session, inos):
    own, lock = session.session, m.Lock(inos.small, True, 1, 0, m.LOCK_END, m.LockKind.WRITE, 1)
    return [
        *((m.GETATTR, m.GetAttr(ino, own)) for ino in vars(inos).values()),
        *((m.OPEN, m.Open(ROOT, own, ino, True, False, False)) for ino in (inos.small, inos.trashed)),
        *((m.LOOKUP, m.Lookup(ROOT, inos.dir, name, own)) for name in (b"small", b".", b"..")),
        (m.READDIR, m.ReadDir(ROOT, inos.dir, 0, 10, own)),
        (m.READLINK, m.ReadLink(inos.link)),
        (m.ACCESS, m.Access(ROOT, inos.small, 4)),
        (m.GET_EXTENTS, m.GetExtents(inos.small, 0, 10)),
        (m.GETXATTR, m.GetXattr(ROOT, inos.large, b"system.shoal.where")),
        (m.LISTXATTR, m.ListXattr(ROOT, inos.small)),
        (m.LEASE_WRITE, m.LeaseWrite(own, inos.small)),
        (m.GET_LOCK, m.GetLock(own, 0, lock)),
        (m.SET_LOCK, m.SetLock(own, 0, lock)),
        (m.GET_USAGE, m.GetUsage(ROOT, m.Account(m.AccountKind.DIRECTORY, inos.dir))),
    ]


async def test_reads_by_number_reach_the_grant_and_nothing_else(site, name):
    async with site.session(name) as session:
        for method, request in reads_of(session, site.team):
            assert await code(session, method, request) == 0, request
        for method, request in reads_of(session, site.other):
            assert await code(session, method, request) == errno.EACCES, request
        assert await code(session, m.READ_CHANGES, m.FeedCursor(b"", 0, 0)) == errno.EPERM
        assert await code(session, m.GET_USAGE, m.GetUsage(ROOT, m.Account(m.AccountKind.USER, 0))) == errno.EACCES
        above = (await session.read(m.LOOKUP, m.Lookup(ROOT, site.team.dir, b"..", session.session))).body
        assert (above.inode.ino, above.inode.size_bytes, above.inode.mtime_ns, above.leased) == (
            ROOT_INODE,
            0,
            0,
            False,
        )
        assert await code(session, m.OPEN, m.Open(ROOT, session.session, ROOT_INODE, True, False)) == errno.EACCES


async def test_bulk_reads_leave_out_what_is_foreign(site, name):
    team, other = site.team, site.other
    async with site.session(name) as session:
        own = session.session
        fetched, payload = await session.read(m.FETCH_FILES, m.FetchFiles(own, (other.small, team.small, other.large)))
        assert ([item.inode is None for item in fetched.items], payload) == ([True, False, True], b"team")
        items = ((team.dir, b"small"), (other.dir, b"small"), (team.dir, b".."), (ROOT_INODE, b"other"))
        told = []
        while len(told) < len(items):
            found, payload = await session.read(m.LOOKUP_MANY, m.LookupMany(ROOT, items[len(told) :], True, own))
            told += [(item.errno, item.inode and item.inode.size_bytes, bytes(payload)) for item in found.items]
        assert told == [(0, 4, b"team"), (errno.EACCES, None, b""), (0, 0, b""), (errno.EACCES, None, b"")]
        for inos, errnos in (((team.large, other.large), [0]), ((other.large, team.large), [errno.EACCES])):
            values = (await session.read(m.GETXATTR_MANY, m.GetXattrMany(ROOT, inos, b"system.shoal.where"))).body
            assert [item.errno for item in values.items] == errnos
        listed = (await session.read(m.READDIR_MANY, m.ReadDirMany(ROOT, (other.dir, team.dir, ROOT_INODE), own))).body
        assert [item is None for item in listed.items] == [True, False, True]
        for needed, wanted in (((other.small,), ()), ((), (other.small, other.dir, ROOT_INODE))):
            assert (await session.read(m.LEASE_FREE, m.LeaseFree(own, needed, wanted))).body.granted == ()


async def test_mutations_by_number_change_nothing_foreign(site, name):
    team, other = site.team, site.other

    def step(request, ino):
        return m.Steps((m.Step(OP_OF[type(request)], command(request).body, ino),))

    async with site.session(name) as session:
        for request in [
            m.Create(ROOT, other.dir, b"small", 0o644, False),
            m.PutFile(ROOT, other.dir, b"small", 0o644, False, ino=1 << 40),
            m.Tmpfile(ROOT, other.dir, 0o644, True),
            m.Mknod(ROOT, other.dir, b"new", 0o10644, 0),
            m.Mkdir(ROOT, ROOT_INODE, b"new", 0o755),
            m.Symlink(ROOT, other.dir, b"new", b"x"),
            m.Link(ROOT, other.small, team.dir, b"new"),
            m.Link(ROOT, team.small, other.dir, b"new"),
            m.Unlink(ROOT, other.dir, b"small"),
            m.Rmdir(ROOT, ROOT_INODE, b"team"),
            m.Rename(ROOT, other.dir, b"small", team.dir, b"new"),
            m.Rename(ROOT, team.dir, b"small", other.dir, b"small", m.RenameFlags.EXCHANGE),
            m.SetAttr(ROOT, other.small, size_bytes=0),
            m.SetXattr(ROOT, ROOT_INODE, b"user.a", b"b"),
            m.RemoveXattr(ROOT, other.small, b"user.a"),
            m.CommitInline(other.small, (m.Patch(0, b"x"),)),
            m.CommitExtents(other.large, (), (), size_bytes=10**9),
            m.Allocate(other.large, 0, 10, 3),
            m.CloneRange(other.large, team.large, 0, 0, 10),
            m.CloneRange(other.trashed, team.small, 0, 0, 4),
            m.CloneRange(team.large, other.large, 0, 0, 10),
            step(m.Unlink(ROOT, other.dir, b"small"), other.small),
            step(m.Unlink(ROOT, team.dir, b"small"), other.small),
        ]:
            assert getattr(await refusal(session, request), "errno", 0) == errno.EACCES, request

        made = await session.mutate(m.Op.MKDIR, m.Mkdir(ROOT, team.dir, name.encode(), 0o755), m.Entry)
        requests = [
            m.Mkdir(ROOT, made.inode.ino, b"next", 0o755),
            m.Mkdir(ROOT, other.dir, b"beside", 0o755),
            m.Mkdir(ROOT, made.inode.ino + 1, b"in what has no inode yet", 0o755),
        ]
        answers, _ = await session.change(m.Op.MKDIR, requests, m.Entry)
        assert [getattr(answer, "errno", 0) for answer, _ in answers] == [0, errno.EACCES, errno.ESTALE]


async def test_foreign_chunk_is_not_read_synced_overwritten_or_linked(site, name):
    async with site.session("admin") as whole, site.session(name) as session:
        foreign, own = await first_extent(whole, site.other.large), await first_extent(session, site.team.large)
        permit = session.permits.of(own.chunk)
        target = holders(session, own.chunk)[0]
        assert await is_served(session, target, c.GET, c.GetChunk(target.id, own.chunk, 0, 1, permit))
        put = c.PutChunk(target.id, own.chunk, 1, 0, own.chunk_hash, False, None, permit)
        assert not await is_served(session, target, c.PUT, put, LARGE), "that permit is for reading"

        new = chunk_id(chunk_pg(foreign.chunk), await session.chunk_sequence())
        target, second = holders(session, foreign.chunk)
        to, chunk, digest = target.id, foreign.chunk, await hash_chunk(b"x")
        chain = c.PutChain((to, second.id), new, 1, 0, digest, False)
        assert all(link.receipt for link in await session.chunks.put_chain(target, chain, b"x"))
        for shown in (b"", permit, session.permits.of(new), os.urandom(len(permit))):
            put = c.PutChunk(to, chunk, 1, 0, digest, False, None, shown)
            for method, request, payload in [
                (c.GET, c.GetChunk(to, chunk, 0, 1, shown), b""),
                (c.GET_MANY, c.GetChunks(to, (new, chunk), (session.permits.of(new), shown)), b""),
                (c.GET_MANY, c.GetChunks(to, (new, chunk), (session.permits.of(new),)), b""),
                (c.SYNC, c.SyncChunks(to, (chunk,), True, (shown,)), b""),
                (c.PUT, put, b"x"),
                (c.PUT_MANY, c.PutChunks((put,), (1,)), b"x"),
                (c.PUT_CHAIN, msgspec.structs.replace(chain, chunk=chunk, permit=shown), b"x"),
            ]:
                assert not await is_served(session, target, method, request, payload), request
        assert not await is_served(session, target, local_messages.LOCATE, local_messages.LocateChunks(to, (new,)))
        segment = local_messages.OpenSegment(to, 1, False, bytes(32))
        assert not await is_served(session, target, local_messages.OPEN_SEGMENT, segment)

        receipts = tuple(m.Receipt(chunk, one.id, one.epoch, True, foreign.chunk_hash) for one in (target, second))
        for request in (
            m.CommitExtents(site.team.large, (foreign,), receipts),
            m.MergeExtents(site.team.large, (own.part(0, 1), own.part(1, own.end_bytes)), foreign, receipts),
            m.Create(ROOT, site.team.dir, b"new", 0o644, True, ino=1 << 40, extents=(foreign,), receipts=receipts),
            m.PutFile(ROOT, site.team.dir, b"new", 0o644, True, ino=1 << 40, extents=(foreign,), receipts=receipts),
        ):
            assert isinstance(await refusal(session, request), ChunkNotReserved), request


async def test_permit_is_of_one_name_and_ends_with_its_grant(site, name):
    second = site.machine()
    await operator(site, grants.allow, second, b"/team", read_only=True)
    async with site.session(name) as session, site.session(second) as reader:
        own = await first_extent(session, site.team.large)
        target = holders(session, own.chunk)[0]
        request = c.GetChunk(target.id, own.chunk, 0, 1, session.permits.of(own.chunk))
        assert await is_served(session, target, c.GET, request)
        assert not await is_served(reader, target, c.GET, request)

        new = chunk_id(chunk_pg(own.chunk), await reader.chunk_sequence())
        put = c.PutChunk(target.id, new, 1, 0, await hash_chunk(b"x"), False, None, reader.permits.of(new))
        assert not await is_served(reader, target, c.PUT, put, b"x"), "it has no grant for writing"

        await operator(site, grants.allow, name, b"/other")
        await operator(site, grants.revoke, name, b"/team")
        assert await code(session, m.GET_EXTENTS, m.GetExtents(site.team.large, 0, 1)) == errno.EACCES
        assert not await is_served(session, target, c.GET, request)


async def test_machine_with_mapped_ids_gets_no_bytes_that_its_users_may_not_read(site):
    name, team = site.machine(), site.team
    await operator(site, grants.allow, name, b"/team", uids=[IdRange(0, 9, 100)], gids=[IdRange(0, 9, 100)])
    checked = m.Credentials(0, 0, (0,), is_checked=True)
    async with site.session(name) as session:
        own = session.session
        for method, request in [
            (m.GET_EXTENTS, m.GetExtents(team.large, 0, 1)),
            (m.OPEN, m.Open(checked, own, team.small, False, False, False)),
            (m.LEASE_WRITE, m.LeaseWrite(own, team.small)),
        ]:
            assert await code(session, method, request) == errno.EACCES, request
        assert not (await session.read(m.FETCH_FILES, m.FetchFiles(own, (team.small,)))).payload
        assert not (await session.read(m.LOOKUP_MANY, m.LookupMany(checked, ((team.dir, b"small"),), True))).payload
        for request in (
            m.CommitInline(team.small, (m.Patch(0, b"x"),)),
            m.SetAttr(checked, team.small, size_bytes=0, by_handle=True),
            m.SetAttr(checked, team.small, mode=0o666),
            m.Unlink(checked, team.dir, b"small"),
        ):
            assert isinstance(await refusal(session, request), PosixError), request


async def test_session_belongs_to_its_name(site, name):
    second = site.machine()
    await operator(site, grants.allow, second, b"/team")
    async with site.session(name) as session, site.session(second) as intruder:
        await refusal(session, m.Mkdir(ROOT, site.team.dir, b"of " + name.encode(), 0o755))
        retry = command(m.Mkdir(ROOT, site.other.dir, b"new", 0o755), slot=255, seq=1)
        assert await code(intruder, m.MUTATE, m.Mutate(session.session, (retry,))) == errno.EPERM
        assert await code(intruder, m.RELEASE, m.Release(session.session, ())) == errno.EPERM


def test_client_fetches_permits_again_that_it_has_dropped(site, monkeypatch):
    monkeypatch.setattr(permits, "PERMITS_KEPT_MAX", 1)
    name = site.machine()
    site.allow(name, "/")
    site.allow(name, "/other", "--read-only")
    with site.connect(name) as client, client.open("team/large", "rb", buffering=0) as first:
        assert first.read(1) == LARGE[:1]
        assert client.read("other/large") == LARGE
        first.seek(199_000)
        assert first.read(100) == LARGE[199_000:199_100]


async def test_outcome_of_one_operation_does_not_pass_for_that_of_another(site, name):
    """Reserved inodes would be signed as chunks, and the leader would forget another's session."""
    async with site.session("admin") as whole, site.session(name) as session:
        outcomes = []
        for request in (
            m.ReserveInodes(1),
            m.ReserveChunks(1),
            m.EndSession(whole.session),
            m.Tmpfile(ROOT, site.team.dir, 0, False),
        ):
            again = m.Mutate(session.session, (command(request, slot=1, seq=1),))
            outcomes += (await session.read(m.MUTATE, again)).body.outcomes
        assert [outcome.code for outcome in outcomes] == [0, 0, BadMessage.code, BadMessage.code]
        assert msgspec.msgpack.decode(outcomes[1].body, type=PermittedChunks).permit == b""
        assert await code(whole, m.RELEASE, m.Release(whole.session, ())) == 0
