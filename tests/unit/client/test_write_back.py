"""Which mounts show a tree, and the wait for their mapped pages."""

from types import SimpleNamespace

import pytest

from shoalfs.client.mount_paths import MountPaths
from shoalfs.client.mounted import write_back
from shoalfs.fs.meta.mappings import Mappings
from shoalfs.host import mountinfo

MOUNTS = mountinfo.parse("""\
2 1 0:2 / /a/b rw - fuse.shoalfs shoalfs:tcp:a:1 rw
1 1 0:1 / / rw - ext4 disk rw
3 2 0:3 / /a/b/c rw - tmpfs hidden rw
4 1 0:4 / /a rw - tmpfs above rw
5 1 0:5 / /m rw - autofs systemd rw
6 5 0:2 / /m rw - fuse.shoalfs shoalfs:tcp:a:1 rw
7 6 0:7 / /m/part rw - tmpfs below rw
""")


@pytest.mark.parametrize(("path", "shown"), [("/ab", "1"), ("/a/b", "4"), ("/a/b/c/d", "4"), ("/m/x", "6")])
def test_path_is_not_in_a_mount_that_another_hides(path, shown):
    assert mountinfo.mount_of(path, MOUNTS).id == shown


def test_only_visible_mounts_are_part_of_a_tree():
    assert [mount.id for mount in mountinfo.mounts_below("/", MOUNTS)] == ["4", "6", "7"]
    paths = MountPaths(MOUNTS, ["tcp:a:1"])
    assert list(map(paths.to_client, [b"/m/x", b"/m/part/x", b"/a/b/x"])) == [b"/x", None, None]


def test_wait_outlasts_writes_that_the_kernel_sends_later(monkeypatch):
    mappings, ended = Mappings(), []

    def kernel():
        for number in range(3):
            with mappings.writing(7):
                with mappings.writing(8):  # a later one ends first
                    yield
                yield from [None] * 3
            ended.append(number)

    steps = kernel()
    monkeypatch.setattr(write_back, "_count_writes", lambda path: next(steps, None) or mappings.count_writes())
    write_back._wait_for_writes("/m")
    assert ended == [0, 1, 2]


def test_wait_has_no_limit_while_writes_end(monkeypatch):
    """One ends in each 400 s, until the tenth."""
    now_s = []
    clock = SimpleNamespace(monotonic=lambda: 400 * len(now_s), sleep=now_s.append)
    monkeypatch.setattr(write_back, "time", clock)
    monkeypatch.setattr(write_back, "_count_writes", lambda path: (20, min(len(now_s), 10)))
    with pytest.raises(TimeoutError):
        write_back._wait_for_writes("/m")
    assert len(now_s) == 12
