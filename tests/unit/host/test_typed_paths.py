"""All commands read a path by one rule."""

import pytest

from shoalfs.base.errors import UserError
from shoalfs.host import mountinfo
from shoalfs.host.typed_paths import check_local, check_not_root, read_mounted, read_path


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


@pytest.mark.parametrize("text", ["shoal:/x", "shoal:x", "shoal//x", "s3:/bucket", "gpu7:/x", "me@gpu7:", "~/x"])
def test_place_elsewhere_is_no_relative_path_in_a_mount(mount, monkeypatch, text):
    monkeypatch.chdir(mount.point)
    with pytest.raises(UserError, match="write"):
        read_path(text)
    assert read_path(f"./{text}").of_client == "/" + text.replace("//", "/")


def test_new_target_with_a_host_is_refused_and_one_with_a_time_is_not(mount, tmp_path):
    for text in "gpu7:data", "me@10.0.0.1:data/x", "[::1]:data":
        check_local(text)
        with pytest.raises(UserError, match="other machines"):
            check_local(text, is_target=True)
    (tmp_path / "images:v1").mkdir()
    for text in "run-2027-01-31T08:15", "images:v1/x", "a/b:c", "/gpu7:/x":
        check_local(text, is_target=True)


def test_root_is_refused_only_as_an_empty_variable_leaves_it(mount):
    for text in "/", "//", "shoal://", "shoal:///", f"{mount.point}/", "mnt//":
        with pytest.raises(UserError, match="empty variable"):
            check_not_root("rm", text)
        check_not_root("rm", f"{text}.")
    for text in mount.point, "mnt/deep/", "shoal://a/":
        check_not_root("rm", text)
