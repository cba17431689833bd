"""What the native extension has of a shared directory ends with Python's copy, and its times carry over."""

import stat

import pytest
from msgspec.structs import replace

from harness.native.compiled_part import CompiledPart
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.base.root import Root
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.shared_copies import SharedCopies
from shoalfs.fs.meta.shared_inodes import Rights, SharedInodes
from shoalfs.mds.messages import Inode

INO = 7


def rights(ino=INO):
    required = Inode.__struct_fields__[: -len(Inode.__struct_defaults__)]
    return Rights(Inode(**dict.fromkeys(required, 0) | {"ino": ino, "mode": stat.S_IFDIR, "ctime_ns": 100}))


@pytest.fixture
def native():
    return CompiledPart()


@pytest.fixture
def shared(native):
    """The extension has made a file at the time 500, has shown 300, and has a name."""
    inodes = SharedInodes(SharedCopies(OpenHandles(native)))
    inodes.learn_rights(rights())
    inodes.learn_name(INO, b"name", 8)
    native.offer_single(INO, b"name", 8)
    native.shared[INO] = 500, 300, 0.0
    return inodes


def test_a_reply_without_this_mounts_change_sets_no_time_back(shared, native):
    shown = shared.shown(rights().inode)
    assert (shown.mtime_ns, shown.ctime_ns, native.shared[INO]) == (500, 500, (500, 500, 0.0))
    assert shared.request(INO, 1).changed_ns == 500


def test_a_reply_answers_one_stat_if_its_times_are_new(shared):
    shared.learn_rights(rights())
    assert shared.news(INO) is None
    shared.learn_rights(Rights(newer := replace(rights().inode, mtime_ns=7, ctime_ns=600)))
    assert (shared.news(INO), shared.news(INO)) == (newer, None)


@pytest.mark.parametrize(
    ("entries", "mtime_ns", "ctime_ns", "shown_ns"),
    [(1, 900_000, 900_000, 600_000), (1, 6_000, 6_000, 1_300), (0, 9_000, 9_000, 9_000), (1, 7, 9_000, 9_000)],
    ids=["new times", "close to those that were shown", "empty", "a set mtime"],
)
def test_a_long_run_counts_up_to_the_leaders_times(shared, native, entries, mtime_ns, ctime_ns, shown_ns):
    reply = replace(rights().inode, size_bytes=entries, mtime_ns=mtime_ns, ctime_ns=ctime_ns)
    assert shared.shown(reply, counts_up=True).ctime_ns == shown_ns
    assert native.shared[INO][:2] == (ctime_ns, shown_ns)
    assert shared.shown(reply) == reply


def test_a_recall_ends_the_answers_of_the_extension(shared, native):
    shared.recalled([INO])
    shared.learn_rights(rights())
    assert native.shared[INO][2] < 0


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
    shared.changed(INO, 600)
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
