"""The targets of several filesystems on one disk divide what other programs leave of it."""

import pytest

from chunkserver_support import TARGET, content, hash_of
from harness.in_process.memory_disk import MemoryDisk
from shoalfs.base.errors import TargetFull
from shoalfs.base.limits import MIB, fill_bytes_max
from shoalfs.chunkserver.store.disk import RealDisk, Space
from shoalfs.chunkserver.store.disk_share import DiskShare

CHUNK = content(0, 60 * 1024)
RECORD_BYTES = 64 * 1024


def test_shares_are_of_what_others_leave_and_do_not_depend_on_each_other(tmp_path):
    (further := tmp_path / "filesystems/kv.1").mkdir(parents=True)
    for directory in (tmp_path, further):
        (directory / "target.json").touch()
    main = DiskShare(RealDisk(), str(tmp_path), lambda: 75, None)
    kv = DiskShare(RealDisk(), str(further), lambda: 25, None)
    for foreign, in_main, in_kv in ((0, 0, 0), (588, 0, 0), (588, 290, 0), (588, 10, 90), (196, 10, 90)):
        space = Space(1000, 1000 - foreign - in_main - in_kv)
        for share, used in 2 * [(main, in_main), (kv, in_kv)]:
            share.refresh(space, used.__int__)
        limits = main.limit_bytes(1000), kv.limit_bytes(1000)
        assert limits[0] == 3 * limits[1]
        assert foreign + sum(limits) == fill_bytes_max(1000)


def test_only_filesystem_has_its_whole_disk_and_notes_nothing(tmp_path):
    (tmp_path / "target.json").touch()
    alone = DiskShare(RealDisk(), str(tmp_path), lambda: 100, None)
    alone.refresh(Space(1000, 400), int)
    assert (alone.limit_bytes(1000), [path.name for path in tmp_path.iterdir()]) == (None, ["target.json"])


@pytest.fixture
def shared(make_rig):
    """Two targets on one disk, which have each looked at it."""
    disk = MemoryDisk(64 * MIB)
    main = make_rig(disk=disk, share_percent=lambda: 75)
    kv = make_rig(disk=disk, path=f"{TARGET}/filesystems/kv.1", share_percent=lambda: 25)
    for rig in 2 * (main, kv):
        rig.store.usage()
    return main, kv


def fill(rig, **options):
    with pytest.raises(TargetFull):
        for chunk in range(1, 2_000):
            rig.store.put(chunk=chunk, ino=7, offset_bytes=0, data=[CHUNK], expected_hash=hash_of(CHUNK), **options)


def test_what_one_writes_between_its_looks_leaves_the_share_of_the_other(shared):
    main, kv = shared
    before = kv.store.usage().capacity_bytes
    for chunk in range(1, 300):
        main.put(chunk, CHUNK)
    assert kv.store.usage().capacity_bytes == pytest.approx(before, rel=0.005)


@pytest.mark.long
def test_reserve_that_one_has_used_takes_no_room_from_the_other(shared):
    main, kv = shared
    room_bytes = fill_bytes_max(kv.store.usage().capacity_bytes)
    fill(main, is_promised=True)
    fill(kv)
    assert kv.store.usage().used_bytes > room_bytes - 2 * RECORD_BYTES


@pytest.mark.in_ci("1")
@pytest.mark.long
@pytest.mark.parametrize("foreign_percent", [0.5, 1, 2, 6])
def test_ordinary_writes_leave_the_reserve_when_other_programs_have_shrunk_the_shares(shared, foreign_percent):
    main, kv = shared
    fill(main, is_promised=True)
    main.disk.pwritev(main.disk.make("/of-another-program"), [bytes(int(64 * MIB * foreign_percent / 100))], 0)
    kv.store.usage()
    fill(kv)
    capacity, free = kv.disk.space("/").for_chunks
    assert capacity - free <= fill_bytes_max(capacity) + RECORD_BYTES


@pytest.mark.in_ci("20")
@pytest.mark.long
@pytest.mark.parametrize("foreign_percent", [6, 20, 25])
def test_share_reports_no_room_that_other_programs_and_an_exceeded_share_have_taken(shared, foreign_percent):
    main, kv = shared
    fill(main)
    main.disk.pwritev(main.disk.make("/of-another-program"), [bytes(64 * MIB * foreign_percent // 100)], 0)
    before = kv.store.usage()
    fill(kv)
    full = kv.store.usage()
    assert fill_bytes_max(before.capacity_bytes) == pytest.approx(full.used_bytes, abs=2 * RECORD_BYTES)
    assert full.used_bytes + RECORD_BYTES > fill_bytes_max(full.capacity_bytes), "the leader sees that it is full"
    assert full.whole_bytes == kv.disk.space("/").for_chunks.capacity_bytes
