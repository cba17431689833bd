"""The records of mirrors, and who may change their copies."""

import errno
import os
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from harness.in_process.clients import connected
from harness.in_process.metadata import OP_OF, ROOT, Metadata, command, contents
from harness.in_process.vfs_world import MDS, world
from shoalfs.base.errors import NotAllowed, PosixError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.versions import MIRRORS
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.mirrors import MirrorClient
from shoalfs.mds.messages.mirrors import Mirror, Role, SetMirror
from shoalfs.mds.messages.protection import GET_PROTECTION, GetProtection
from shoalfs.mds.messages.space import Reserve
from shoalfs.mds.model import mirrors, store_format
from shoalfs.mds.query import reads
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello


class Site(Metadata):
    """/above/copy was a source, with a file that also has a name outside, and is a copy now."""

    def __init__(self):
        super().__init__()
        self.do(m.Upkeep(trash_retention_ms=10**9), session=0)
        self.above = self.mkdir(b"above").ino
        self.top = self.mkdir(b"copy", parent=self.above).ino
        self.inner = self.mkdir(b"inner", parent=self.top).ino
        self.file, self.outside = self.create(b"file", parent=self.inner).ino, self.create(b"outside").ino
        self.trashed = self.create(b"trashed", parent=self.inner).ino
        self.do(m.Unlink(ROOT, self.inner, b"trashed"))
        self.do(m.Link(ROOT, self.file, ROOT_INODE, b"link"))
        self.unnamed = self.do(m.Tmpfile(ROOT, self.inner, 0o600, True)).inode.ino
        self.copier = self.open_copier()
        self.record = Mirror("id", Role.SOURCE, self.top, b"/above/copy", "east", b"/runs")
        self.change()
        self.change(role=Role.COPY, term=1, writer=self.copier)

    def open_copier(self):
        return self.do(m.OpenSession(os.urandom(16), "copier", is_copier=True), session=0).session

    def change(self, **fields):
        self.record = self.do(SetMirror(replace(self.record, epoch=self.record.epoch + 1, **fields)), session=0)

    def refusal(self, request, session=None):
        """The code, after a check that no file has changed."""
        before = self.files()
        with pytest.raises(PosixError) as refused:
            self.do(request, session=session)
        assert self.files() == before
        return refused.value.errno

    def files(self):
        return {key: value for key, value in contents(self.store).items() if key[:1] in b"ADEHILX"}


def changes(site):
    inner, file = site.inner, site.file
    return [
        m.Create(ROOT, inner, b"new", 0o644, True),
        m.Create(ROOT, ROOT_INODE, b"link", 0o644, True, ino=file, data=b"x"),
        m.PutFile(ROOT, inner, b"new", 0o644, True),
        m.Mknod(ROOT, inner, b"new", 0o10644, 0),
        m.Mkdir(ROOT, site.top, b"new", 0o755),
        m.Symlink(ROOT, inner, b"new", b"file"),
        m.Link(ROOT, site.outside, inner, b"new"),
        m.Link(ROOT, site.unnamed, inner, b"new"),
        m.Unlink(ROOT, inner, b"file"),
        m.Rmdir(ROOT, site.top, b"inner"),
        m.Rename(ROOT, inner, b"file", ROOT_INODE, b"new"),
        m.Rename(ROOT, ROOT_INODE, b"outside", inner, b"new"),
        m.SetAttr(ROOT, site.top, mode=0o777),
        m.SetAttr(ROOT, file, size_bytes=1),
        m.SetXattr(ROOT, file, b"user.a", b"b"),
        m.RemoveXattr(ROOT, file, b"user.a"),
        m.Tmpfile(ROOT, inner, 0o600, True),
        m.CommitInline(file, (m.Patch(0, b"x"),)),
        m.CommitExtents(file, (), ()),
        m.Allocate(file, 0, 0, 1),
        m.CloneRange(site.outside, file, 0, 0, 1),
    ]


def test_every_change_of_a_client_is_refused():
    site = Site()
    for request in changes(site):
        assert site.refusal(request) == errno.EROFS, request
    harmless = {footprint.request for footprint in m.FOOTPRINTS.values() if footprint.effect is m.Effect.NONE}
    assert {*map(type, changes(site)), m.RestoreOwn} | harmless == set(m.FOOTPRINT_OF)
    with pytest.raises(PosixError, match="mirror of cluster east"):
        site.read(reads.open_, m.Open(ROOT, site.session, site.file, True, True))


def test_changes_without_a_session_are_refused():
    site = Site()
    for request in (
        m.RestoreTrash(site.trashed),
        m.RestoreOwn(ROOT, site.trashed, site.inner, site.inner, b"trashed"),
        m.ExpireFile(site.inner, b"file", site.file),
        m.SetScratch(site.inner, True),
        m.ScratchRule(site.inner, 1000),
        Reserve(site.session, site.file, 0, 1),
    ):
        assert site.refusal(request, session=0) == errno.EROFS, request


def test_copy_stays_where_it_is_and_gets_no_names_outside():
    site = Site()
    site.mkdir(b"empty")
    for request in (
        m.Rename(ROOT, site.above, b"copy", ROOT_INODE, b"new"),
        m.Rename(ROOT, ROOT_INODE, b"above", ROOT_INODE, b"new"),
        m.Rename(ROOT, ROOT_INODE, b"empty", ROOT_INODE, b"above", m.RenameFlags.EXCHANGE),
        m.Rmdir(ROOT, site.above, b"copy"),
    ):
        assert site.refusal(request) == errno.EBUSY, request
    assert site.refusal(m.Link(ROOT, site.file, ROOT_INODE, b"new")) == errno.EXDEV
    site.create(b"beside", parent=site.above)
    site.do(m.Unlink(ROOT, ROOT_INODE, b"link"))


def test_steps_are_applied_up_to_the_first_in_a_copy():
    site = Site()

    def codes(*pairs):
        steps = tuple(m.Step(OP_OF[type(one)], command(one).body, ino) for one, ino in pairs)
        return [outcome.code for outcome in site.do(m.Steps(steps)).outcomes]

    allowed = m.SetAttr(ROOT, site.outside, mode=0o600), site.outside
    assert codes(allowed, (m.Unlink(ROOT, site.inner, b"file"), site.file), allowed) == [0, errno.EROFS]
    assert codes((m.CommitInline(site.file, (m.Patch(0, b"x"),)), site.file)) == [errno.EROFS]
    assert codes((m.Link(ROOT, site.file, ROOT_INODE, b"new"), site.file)) == [errno.EXDEV]
    assert codes((m.Rename(ROOT, ROOT_INODE, b"above", ROOT_INODE, b"new"), site.above)) == [errno.EBUSY]


def test_copier_changes_only_its_copy_and_fills_no_trash():
    site = Site()
    made = site.do(m.Create(ROOT, site.inner, b"new", 0o644, True), session=site.copier).inode
    site.do(m.Unlink(ROOT, site.inner, b"new"), session=site.copier)
    assert site.refusal(m.RestoreTrash(made.ino, ROOT_INODE, b"back"), session=0) == errno.ENOENT
    assert site.refusal(m.Mkdir(ROOT, site.above, b"new", 0o755), session=site.copier) == errno.EROFS
    assert site.findings() == []


def test_takeover_fences_the_copier_and_its_later_sessions():
    site = Site()
    before = site.record
    site.change(role=Role.TAKING_OVER, term=2, writer=site.open_copier())
    assert site.refusal(changes(site)[0]) == site.refusal(changes(site)[0], site.copier) == errno.EROFS
    site.change(role=Role.TAKEN_OVER, writer=0)
    for session in (site.copier, site.open_copier()):
        for request in (*changes(site), m.CommitInline(site.unnamed, (m.Patch(0, b"x"),))):
            assert site.refusal(request, session) == errno.EROFS, request
    assert site.refusal(SetMirror(replace(before, epoch=before.epoch + 1)), session=0) == errno.ESTALE
    assert site.refusal(SetMirror(replace(before, epoch=site.record.epoch + 1)), session=0) == errno.EPERM
    site.do(changes(site)[0])
    site.do(m.Rename(ROOT, ROOT_INODE, b"above", ROOT_INODE, b"new"))


def test_second_copier_waits_for_the_end_of_the_first():
    site = Site()
    second = site.open_copier()
    with pytest.raises(PosixError, match="another copier"):
        site.change(writer=second)
    site.do(m.EndSession(site.copier), session=site.copier)
    site.change(writer=second)
    site.do(changes(site)[0], session=second)


def test_new_copy_is_empty_and_apart_from_others():
    site = Site()

    def new(root, **fields):
        return SetMirror(Mirror("new", Role.COPY, root, b"", "", b"", epoch=1, writer=site.copier, **fields))

    full = site.mkdir(b"full").ino
    site.create(b"file", parent=full)
    assert site.refusal(new(full), session=0) == errno.ENOTEMPTY
    for root in (ROOT_INODE, site.above, site.top, site.inner, site.outside):
        assert site.refusal(new(root), session=0) == errno.EINVAL
    assert site.do(new(full, is_dataset=True), session=0) == site.do(new(full, is_dataset=True), session=0)
    site.create(b"only reported", parent=full)


def test_forgotten_copy_is_writable():
    site = Site()
    for _ in range(2):
        site.do(SetMirror(replace(site.record, epoch=site.record.epoch + 1), forgets=True), session=0)
    site.do(changes(site)[0])
    assert site.refusal(changes(site)[4], site.copier) == errno.EROFS
    assert site.read(lambda txn, _: mirrors.records_of(txn), None) == ()


def test_older_cluster_has_no_mirrors(monkeypatch):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", MIRRORS.version - 1)
    with pytest.raises(NotAllowed):
        Site()


@asynccontextmanager
async def operating(cluster):
    async with open_network(cluster.carriers, Hello(role=m.ADMIN, name="operator")) as network:
        yield MirrorClient(LeaderFinder(network, (MDS,)))


async def test_mount_commits_before_a_directory_becomes_a_copy_and_keeps_nothing_after(tmp_path):
    async with (
        world(tmp_path) as cluster,
        cluster.client() as mount,
        connected(cluster, is_copier=True) as copier,
        operating(cluster) as records,
    ):
        top = (await mount.vfs.mkdir(ROOT, ROOT_INODE, b"top", 0o755)).ino
        inner = (await mount.vfs.mkdir(ROOT, top, b"inner", 0o755)).ino
        await mount.parts.commit_all()
        await mount.own(inner)
        _, handle = await mount.make(b"log", inner)
        await mount.vfs.files.write(handle, 0, b"before")
        record = await records.set(Mirror("id", Role.SOURCE, top, b"/top", "east", b"/secret", failure="secret"))
        await records.set(replace(record, role=Role.COPY, term=1, writer=copier.shared.session.session))
        assert await copier.read("/top/inner/log") == b"before"
        for _ in range(20):  # by then a mount has asked for the directory's lease
            with pytest.raises(PosixError, match="mirror"):
                await mount.make(b"new", inner)
            await trio.lowlevel.checkpoint()
        with pytest.raises(PosixError, match="mirror"):
            await mount.vfs.files.write(handle, 0, b"after!")
        with pytest.raises(PosixError, match="mirror"):
            await mount.vfs.rename(ROOT, ROOT_INODE, b"top", ROOT_INODE, b"moved", 0)
        assert await copier.read("/top/inner/log") == await mount.read_file(b"log", inner) == b"before"
        (shown,) = (await mount.session.read(GET_PROTECTION, GetProtection(inner))).body.mirrors
        assert (shown.role, shown.peer, shown.peer_path, shown.failure) == ("copy", "east", b"", "")
        assert not (await mount.session.read(GET_PROTECTION, GetProtection(ROOT_INODE))).body.mirrors
