"""What errors of the system mean for a target: which say nothing about its disk, and what comes back by itself."""

import errno
import os

import pytest

from chunkserver_support import SEGMENTS, TARGET, content
from harness.in_process.memory_disk import MemoryDisk
from shoalfs.base.errors import TargetDown, TargetFull
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.store import faults
from shoalfs.chunkserver.store.faults import Meaning, Return
from shoalfs.chunkserver.store.segments import Descriptors

MIB = 1 << 20


def told(number: int) -> str:
    return str(OSError(number, os.strerror(number), "/target/segments/00000007.open"))


@pytest.mark.parametrize(
    ("number", "meaning"),
    [
        (errno.EIO, Meaning.BROKEN),
        (errno.EUCLEAN, Meaning.BROKEN),
        (errno.ENXIO, Meaning.BROKEN),
        (errno.ENOSPC, Meaning.FULL),
        (errno.EMFILE, Meaning.SHORTAGE),
        (errno.ENFILE, Meaning.SHORTAGE),
        (errno.ENOMEM, Meaning.SHORTAGE),
        (errno.ESTALE, Meaning.AWAY),
        (errno.EOPNOTSUPP, Meaning.AWAY),
    ],
)
def test_an_errno_has_one_meaning_whoever_tells_it(number, meaning):
    assert faults.meaning(OSError(number, "")) is meaning
    assert faults.meaning(Exception(f"mdb_txn_commit: {os.strerror(number)}")) is meaning


@pytest.mark.parametrize(
    ("failed", "back"),
    [
        (f"a write failed: {told(errno.EMFILE)}", Return.AS_AFTER_A_CRASH),
        (f"a sync failed: {told(errno.EMFILE)}", Return.AS_AFTER_A_CRASH),
        (f"cannot withdraw a record: {told(errno.EOPNOTSUPP)}", Return.AS_AFTER_A_CRASH),
        ("a sync failed: [Errno 12] Cannot allocate memory", Return.READ_AND_VERIFIED),
        ("a sync failed: [Errno 28] No space left on device", Return.READ_AND_VERIFIED),
        ("a write failed: mdb_put: MDB_CORRUPTED: Located page was wrong type", Return.WITH_A_NEW_INDEX),
        (f"a write failed: {told(errno.EIO)}", Return.NEVER),
        ("a sync failed: [Errno 5] Input/output error", Return.NEVER),
        ("a write failed: mdb_txn_commit: Input/output error", Return.NEVER),
        ("somebody said so", Return.NEVER),
    ],
)
def test_only_what_a_disk_did_keeps_it_out(failed, back):
    assert faults.after(failed) is back


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE, errno.ENOMEM])
@pytest.mark.parametrize("call", ["pwritev", "open", "punch_hole", "space"])
def test_what_the_machine_lacks_says_nothing_about_a_disk(make_rig, number, call):
    rig = make_rig(segment_bytes_max=4096)  # so that each chunk needs a new file
    rig.put(1, b"abc")
    rig.disk.fail(call, number, count=2)
    for _ in range(2):
        try:
            rig.put(2, content(2, 10_000))
            rig.store.delete([ChunkId(2)])
        except TargetDown as error:
            assert "cannot do it now" in str(error)
    assert not rig.store.failed
    rig.put(3, b"def", durable=True)
    rig.restart()
    assert rig.get(1) == b"abc"
    assert rig.get(3) == b"def"


def test_read_that_cannot_be_tried_does_not_report_damage(make_rig):
    rig = make_rig(segment_bytes_max=4096)
    for chunk in range(1, 4):
        rig.put(chunk, b"abc")
    rig.store.sync_round()
    rig.crash()
    for call in (rig.get, lambda chunk: rig.store.verify(ChunkId(chunk), deep=True)):
        rig.disk.fail("preadv", errno.ENOMEM)
        with pytest.raises(TargetDown):
            call(1)
    rig.disk.fail("open", errno.EMFILE, count=2)  # the second is after another file was let go of
    with pytest.raises(TargetDown):
        rig.put(2, b"abc")  # which verifies what is here
    assert rig.get(2) == b"abc"
    assert rig.store.quarantined() == []


def test_a_target_that_is_written_for_long_keeps_few_files_open(make_rig):
    """It kept one for each segment that it sealed."""
    disk = MemoryDisk()
    disk.descriptors_max = 12
    rig = make_rig(disk=disk, segment_bytes_max=8192)
    for chunk in range(1, 100):
        rig.put(chunk, content(chunk, 100))
        rig.store.sync_round()
    assert len(rig.segment_names()) >= 98
    assert [rig.get(chunk) for chunk in (1, 50, 99)] == [content(chunk, 100) for chunk in (1, 50, 99)]
    rig.store.delete([ChunkId(7)])


def test_all_targets_of_a_process_share_its_descriptors():
    files = Descriptors(600)
    files.join()
    assert files.share == 256
    for _ in range(11):
        files.join()
    assert files.share == 50
    for _ in range(600):
        files.join()
    assert files.share == 4, "or nothing could be stored"


def test_disk_given_up_by_an_older_version_for_emfile_comes_back(rig):
    rig.put(1, b"abc", durable=True)
    rig.put(2, b"not synced")
    rig.store._directory.write_state(clean=False, failed=f"a write failed: {told(errno.EMFILE)}")
    rig.store.failed = "by that version"
    rig.store.close()
    rig.open()
    assert (rig.get(1), rig.get(2)) == (b"abc", b"not synced")
    rig.put(3, b"def")


def test_sync_that_failed_for_want_of_memory_verifies_everything(rig):
    rig.put(1, b"abc", durable=True)
    rig.put(2, b"lost by the failed sync")
    rig.disk.fail("fdatasync", errno.ENOMEM)
    with pytest.raises(TargetDown):
        rig.store.sync(1)
    assert rig.store.failed
    rig.store.close()
    rig.open()
    assert rig.chunks() == [1]


def test_disk_without_permission_comes_back_at_the_next_start(rig):
    rig.put(1, b"abc")
    rig.disk.fail("pwritev", errno.ESTALE)
    with pytest.raises(TargetDown):
        rig.put(2, b"def")
    assert rig.store.failed
    rig.restart()
    assert rig.get(1) == b"abc"
    rig.put(2, b"def")


def test_failed_disk_is_refused_with_the_command_to_use_it_again(rig):
    rig.disk.fail("pwritev", errno.EIO)
    with pytest.raises(TargetDown):
        rig.put(1, b"abc")
    rig.store.close()
    with pytest.raises(TargetDown, match=f"`rm {TARGET}/state.json`"):
        rig.open()


# --- without holes --------------------------------------------------------------------------------------------------


@pytest.fixture
def solid_rig(make_rig):
    """On a filesystem that cannot free a part of a file."""
    disk = MemoryDisk()
    disk.takes_holes = False
    return make_rig(disk=disk, segment_bytes_max=64 * 1024, size_limit_bytes=2 * MIB)


def test_without_holes_deleting_frees_whole_segments(solid_rig):
    for chunk in range(1, 9):
        solid_rig.put(chunk, content(chunk, 20_000))
    solid_rig.store.sync_round()
    before = solid_rig.store.usage().used_bytes
    solid_rig.store.delete([ChunkId(1)])
    assert solid_rig.store.usage().used_bytes == before, "its room is still taken"
    solid_rig.store.delete([ChunkId(2)])
    assert solid_rig.store.usage().used_bytes < before
    assert not solid_rig.store.failed
    solid_rig.power_cut()
    assert solid_rig.chunks() == list(range(3, 9))
    assert solid_rig.store.quarantined() == []


def test_without_holes_a_size_limit_counts_whole_files(solid_rig):
    chunk = 0
    with pytest.raises(TargetFull):
        while True:
            chunk += 1
            solid_rig.put(chunk, content(chunk, 20_000))
            if chunk % 3:
                solid_rig.store.delete([ChunkId(chunk)])
    files = [solid_rig.disk.open(f"{SEGMENTS}/{name}") for name in solid_rig.segment_names()]
    assert sum(map(solid_rig.disk.size, files)) <= 2 * MIB


def test_without_holes_a_record_that_does_not_fit_leaves_a_gap(solid_rig):
    solid_rig.put(1, b"abc")
    solid_rig.disk.fail("pwritev", errno.ENOSPC)
    with pytest.raises(TargetFull):
        solid_rig.put(2, content(2, 30_000))
    solid_rig.put(3, b"def", durable=True)
    solid_rig.power_cut()
    assert solid_rig.chunks() == [1, 3]
    assert solid_rig.store.quarantined() == []


def test_a_disk_given_up_for_want_of_holes_comes_back(solid_rig):
    solid_rig.put(1, b"abc")
    solid_rig.store._directory.write_state(clean=False, failed=f"a write failed: {told(errno.EOPNOTSUPP)}")
    solid_rig.store.failed = "by an older version"
    solid_rig.restart()
    solid_rig.store.delete([ChunkId(1)])
    assert solid_rig.chunks() == []
