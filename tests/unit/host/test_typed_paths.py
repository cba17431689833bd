"""All commands read a path by one rule."""

import pytest

from shoalfs.base.errors import UserError
from shoalfs.host import mountinfo
from shoalfs.host.typed_paths import read_mounted, read_path


@pytest.fixture
def mount(tmp_path, monkeypatch):
    (tmp_path / "mnt/deep/er").mkdir(parents=True)
    (tmp_path / "mnt/inner").symlink_to("deep/er")
    (tmp_path / "outer").symlink_to("mnt/deep")
    made = mountinfo.Mount("0:1", "/", str(tmp_path / "mnt"), "fuse.shoalfs", "shoalfs:tcp:a:1,subdir=/team")
    monkeypatch.setattr(mountinfo, "mounts", lambda: [made])
    monkeypatch.chdir(tmp_path)
    return made


@pytest.mark.parametrize(
    ("text", "follow", "of_client"),
    [
        ("mnt", False, "/"),
        ("mnt/gone/too", True, "/gone/too"),
        ("mnt/inner", True, "/deep/er"),
        ("mnt/inner", False, "/inner"),
        ("mnt/inner/", False, "/deep/er"),
        ("mnt/inner/../x", False, "/deep/x"),
        ("outer/x", False, "/deep/x"),
        ("outer", False, "/deep"),
    ],
)
def test_path_in_a_mount_is_resolved_as_by_the_kernel(mount, text, follow, of_client):
    found = read_path(text, follow=follow)
    assert (found.mount, found.of_client, found.path) == (mount, of_client, f"/team{of_client}".rstrip("/"))


@pytest.mark.parametrize("text", ["shoal://a/b", "shoal:///a//b/", "/a/./b"])
def test_other_paths_are_from_the_root(mount, text):
    found = read_path(text)
    assert (found.mount, found.path, found.of_client, found.is_bare) == (None, "/a/b", "/a/b", text[0] == "/")


def test_what_could_mean_another_file_is_refused(mount, tmp_path):
    for text, may_be_bare in ("a/b", True), ("/a/b", False), (str(tmp_path / "outer"), False):
        with pytest.raises(UserError, match=r"not in a mount of shoalfs.*shoal://"):
            read_path(text, follow=False, may_be_bare=may_be_bare)
    with pytest.raises(UserError, match="empty"):
        read_path("")
    with pytest.raises(UserError, match="no such URL"):
        read_path("s3://bucket")


def test_command_that_needs_a_mount_takes_nothing_else(mount):
    assert read_mounted("outer") == (mount, f"{mount.point}/deep")
    for text in "shoal://deep", "/deep", "":
        with pytest.raises(UserError, match="not in a mount of shoalfs"):
            read_mounted(text)
