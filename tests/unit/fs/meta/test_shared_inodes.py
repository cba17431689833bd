"""What the native extension has of a shared directory ends with Python's copy, and its times carry over."""

import stat

import pytest

from harness.native.compiled_part import CompiledPart
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import CONTENDED_READS_MAX
from shoalfs.fs.base.root import Root
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.shared_copies import SharedCopies
from shoalfs.fs.meta.shared_inodes import Rights, SharedInodes
from shoalfs.mds.messages import Inode

INO = 7


def rights(ino=INO):
    required = Inode.__struct_fields__[: -len(Inode.__struct_defaults__)]
    return Rights(Inode(**dict.fromkeys(required, 0) | {"ino": ino, "mode": stat.S_IFDIR}), leader_ns=100)


@pytest.fixture
def native():
    return CompiledPart()


@pytest.fixture
def shared(native):
    """The extension has answered three stats, the last with the time 500, and has a name."""
    inodes = SharedInodes(SharedCopies(OpenHandles(native)))
    inodes.learn_rights(rights())
    inodes.learn_name(INO, b"name", 8)
    native.offer_single(INO, b"name", 8)
    assert native.shared == {INO: (100, CONTENDED_READS_MAX)}
    native.shared[INO] = 500, CONTENDED_READS_MAX - 3
    return inodes


@pytest.mark.parametrize(
    "knows",
    [
        lambda shared: shared.stat(INO, 0.0, 0, 0.0).mtime_ns == 501,
        lambda shared: shared.request(INO, 1).answered[1] == 3,
        lambda shared: shared.ahead_s([INO], 0.0) == 401e-9,
        lambda shared: dict(shared.shown()) == {INO: 500},
    ],
)
def test_python_knows_what_the_extension_has_shown(shared, knows):
    assert knows(shared)


@pytest.mark.parametrize(
    "end",
    [
        lambda shared: shared.recalled([INO]),
        lambda shared: shared.clear(),
        lambda shared: shared.resized(INO, 1, sent_s=-1.0),
        lambda shared: shared.withhold(INO, begins=True),
    ],
)
def test_the_offer_ends(shared, native, end):
    end(shared)
    assert not native.shared
    shared.stat(INO, 0.0, 0, 0.0)
    assert not native.shared


def test_a_name_ends_before_this_mount_changes_it(shared, native):
    with shared.change([(INO, b"name")]):
        assert not native.names


def test_the_root_of_the_cluster_is_not_shown_as_a_mounted_subdirectory(native):
    handles = OpenHandles(native)
    handles.mount_at(Root(INO))
    shared = SharedInodes(SharedCopies(handles))
    shared.learn_rights(rights(ROOT_INODE))
    assert not native.shared
    shared.learn_rights(rights())
    shared.recalled([ROOT_INODE])
    assert native.shared.keys() == {1}
