"""The targets of several filesystems on one disk divide what other programs leave of it."""

from shoalfs.base.limits import fill_bytes_max
from shoalfs.chunkserver.store.disk import RealDisk, Space
from shoalfs.chunkserver.store.disk_share import DiskShare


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
        assert foreign + sum(map(fill_bytes_max, limits)) == fill_bytes_max(1000)


def test_only_filesystem_has_its_whole_disk_and_notes_nothing(tmp_path):
    (tmp_path / "target.json").touch()
    alone = DiskShare(RealDisk(), str(tmp_path), lambda: 100, None)
    alone.refresh(Space(1000, 400), int)
    assert (alone.limit_bytes(1000), [path.name for path in tmp_path.iterdir()]) == (None, ["target.json"])
