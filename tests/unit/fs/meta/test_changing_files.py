"""The kernel's size is raised even if it has discarded every reply about a file."""

import os

import pytest
import trio

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.fs.base.interfaces import ThreadState
from shoalfs.fs.meta import changing_files
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT


@pytest.fixture
async def mounts(tmp_path):
    """A writer, a reader, and the sizes to which the reader has extended files."""
    async with world(tmp_path, is_ordered=False) as cluster, cluster.client() as one, cluster.client() as two:
        sizes = [0]

        async def extend(ino, size_bytes):
            sizes.append(size_bytes)

        two.kernel.extend, two.kernel.extend_closed = extend, lambda ino, size_bytes: sizes.append(size_bytes)
        yield one, two, sizes


@pytest.mark.parametrize("is_known", [False, True])
async def test_recall_during_the_first_open_leaves_no_small_size(mounts, is_known):
    one, two, sizes = mounts
    ino = await one.write_file(b"f", b"12")
    two.parts.core.changing.recalled(ino, await one.vfs.attributes.getattr(ino) if is_known else None)
    two.cache.learn_inode = lambda asking, inode: None
    await two.vfs.files.open(ROOT, ino, os.O_RDONLY)
    assert sizes[-1] == 2
    await one.write_file(b"f", b"1234")
    await two.vfs.attributes.stat(ino)
    assert sizes[-1] == 4


async def test_growth_that_was_seen_before_the_close_is_applied_at_the_next_open(mounts):
    one, two, sizes = mounts
    ino = await one.write_file(b"f", b"12")
    number, _ = await two.open(b"f", os.O_RDONLY)
    await one.write_file(b"f", b"1234")
    await two.vfs.attributes.getattr(ino)
    await two.close(number)
    await two.open(b"f", os.O_RDONLY)
    assert sizes[-1] == 4


async def test_a_reader_does_not_rely_on_the_reply_to_an_append_of_its_own_mount(mounts):
    """The writer's thread may not have run since. A reply to the reader would then raise the size, and the kernel
    would zero the rest of the page at some later time."""
    one, two, sizes = mounts
    ino = await one.write_file(b"f", b"12")
    await two.open(b"f", os.O_RDONLY)
    number, _ = await two.open(b"f", os.O_WRONLY | os.O_APPEND)
    await two.vfs.files.write(number, 2, b"34")
    await two.vfs.attributes.update_kernel(ino, is_for_read=True)
    assert sizes[-1] == 4


@pytest.mark.parametrize("use", ["none", "write", "read ahead", "open before", "open after"])
async def test_pages_of_a_lock_file_are_dropped_only_if_it_can_have_any(mounts, use):
    one, two, _ = mounts
    ino = await one.write_file(b"lock", b"12")
    number, _ = await two.open(b"lock", os.O_WRONLY | os.O_TRUNC)
    if use == "write":
        await two.vfs.files.write(number, 0, b"3")
    elif use == "read ahead":
        await two.vfs.files.read(number, 0, 4096, fills_pages=True)
    elif use == "open before":
        await two.open(b"lock", os.O_RDONLY)
    await one.write_file(b"lock", b"45")
    if use == "open after":
        await two.open(b"lock", os.O_RDONLY)
    assert (ino in two.kernel.pages) == (use != "none")


async def test_a_file_that_has_grown_may_grow_again_under_its_new_lease(mounts):
    one, two, _ = mounts
    ino = await one.write_file(b"f", b"12")
    number, _ = await two.open(b"f", os.O_RDONLY)
    assert not two.vfs.attributes.may_grow(ino)
    await one.write_file(b"f", b"1234")
    await two.vfs.attributes.stat(ino, is_for_read=True)
    two.parts.core.changing.leased(ino)
    assert two.vfs.attributes.may_grow(ino)
    await two.close(number)
    assert not two.vfs.attributes.may_grow(ino)


async def test_an_append_that_gives_up_on_locked_pages_still_drops_the_last_one(mounts, monkeypatch):
    """A read that waits for an earlier page would go on to find zeros there."""
    one, two, _ = mounts
    ino, dropped = await one.write_file(b"f", b"12"), []
    await two.open(b"f", os.O_RDONLY)
    number, _ = await two.open(b"f", os.O_WRONLY | os.O_APPEND)

    async def drop_range(*which):
        dropped.append(which)

    with monkeypatch.context() as patch:
        patch.setattr(changing_files, "_PAGES_S", 0.01)
        patch.setattr(two.kernel, "is_forgetting", lambda ino: True)
        patch.setattr(two.kernel, "wait_for_pages", lambda ino: trio.Event().wait())
        patch.setattr(two.kernel, "drop_range", drop_range)
        await two.vfs.files.write(number, 2, b"34")
    assert dropped == [(ino, 2, 1)]


async def test_what_is_kept_of_a_closed_file_does_not_hide_newer_attributes(mounts):
    one, two, _ = mounts
    ino = await one.write_file(b"f", b"12")
    await two.close((await two.open(b"f", os.O_RDONLY))[0])
    entries = await two.vfs.readdir(two.vfs.opendir(ROOT, ROOT_INODE), 0)
    await one.write_file(b"f", b"1234")
    leased = await two.metadata.getattr(ino)  # as a prefetch does, while the listing is open
    ((_, listed, _, _, is_cacheable),) = two.vfs.shown(ROOT_INODE, entries)
    assert (listed.size_bytes, is_cacheable, two.vfs.attributes.view(leased).size_bytes) == (4, True, 4)


@pytest.mark.parametrize(("replied_bytes", "looks"), [(2, 4), (4, 0)])
async def test_the_first_open_waits_for_a_chmod_only_if_that_sets_an_old_size(mounts, replied_bytes, looks):
    """After a chmod and a vfork(2), the parent waits for this open."""
    one, two, sizes = mounts
    ino = await one.write_file(b"f", b"12")
    two.vfs.replies.sent(77, (ino,), is_unconditional=True, size_bytes=replied_bytes)
    await one.write_file(b"f", b"1234")
    states, seen = list("RRRS"), []

    async def thread_states(threads):
        seen.append(sizes[-1])
        return {77: ThreadState(states.pop(0), 0)}

    two.kernel.thread_states = thread_states
    await two.open(b"f", os.O_RDONLY)
    assert (seen, sizes[-1]) == ([0] * looks, 4)


@pytest.mark.parametrize("is_recent", [False, True])
async def test_only_an_old_kernel_loses_its_pages_after_a_lone_appender(mounts, is_recent):
    """Linux 5.15 caches a page even of an empty file."""
    one, two, _ = mounts
    ino, two.kernel.is_recent = await one.write_file(b"f", b""), lambda: is_recent
    number, _ = await two.open(b"f", os.O_WRONLY | os.O_APPEND)
    await two.vfs.files.write(number, 0, b"12")
    assert ino not in two.kernel.pages
    await two.close(number)
    assert (ino in two.parts.core.pages) == is_recent
