"""The test mode finds each kind of wrong copy in the native extension, and ends the mount."""

import pytest
from msgspec.structs import replace

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.native import protocol as wire
from shoalfs.fs.vfs.cache_check import SWITCH, CacheCheck
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from shoalfs.mds.messages import Invalidate, SetAttr
from unit.fs.vfs.test_repeated_answers import repeated


async def test_each_wrong_copy_is_found(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as one:
        ino = await one.write_file(b"f", b"bytes")
        await one.vfs.xattrs.set(ROOT, ino, b"user.a", b"1")
        await repeated(one, ROOT_INODE, b"f")
        check, native = CacheCheck(one.parts.core, one.vfs.attributes.view), one.compiled
        nothing, inode = Invalidate(one.session.session), one.metadata.known(ino)
        assert not list(check.differences(nothing))
        for recalled in ({"inodes": (ino,)}, {"names": ((ROOT_INODE, b"f"),)}, {"directories": (ROOT_INODE,)}):
            assert "outlasted its recall" in next(check.differences(replace(nothing, **recalled)))
        for plant, expected in (
            (lambda: native.offer_attributes(ino, wire.attributes(replace(inode, uid=7))), "its attributes are"),
            (lambda: native.offer_bare([ino]), "it has extended attributes"),
            (lambda: native.offer(ino + 1, True), "it is not in the lease cache"),
            (lambda: native.offer_name(ROOT_INODE, b"f", b""), "leads to None"),
            (lambda: native.offer_name(ino + 1, b"f", b""), "is not in the lease cache"),
        ):
            one.handles.invalidator.invalidate(None, None)
            plant()
            (found,) = check.differences(nothing)
            assert expected in found


@pytest.mark.long
async def test_a_difference_ends_the_mount(tmp_path, monkeypatch):
    monkeypatch.setenv(SWITCH, "1")
    async with world(tmp_path, chunkservers=1, replicas=1) as cluster, cluster.client() as one:
        ino = await one.write_file(b"f", b"bytes")
        with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match="outlasted"), flatten_subgroups=True):
            async with cluster.client() as two:
                await repeated(two, ROOT_INODE, b"f")
                two.compiled.invalidate = lambda nodes, names, parts: []
                await one.vfs.attributes.setattr(SetAttr(ROOT, ino, mode=0o600))
