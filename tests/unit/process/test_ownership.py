"""Root follows no link that another user has put into a directory of that user."""

import os
import pwd
from pathlib import Path

import pytest

from shoalfs.base.errors import UserError
from shoalfs.cli.reports import bundle
from shoalfs.fs.holder import status
from shoalfs.host import processes
from shoalfs.host.state_dir import StateDir
from shoalfs.process import ownership
from shoalfs.process.log_file import LogFile
from shoalfs.process.machine_files import MachineFiles

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="files of another user take root")

USER = pwd.struct_passwd(("servers", "x", 4711, 4712, "", "/", "/bin/false"))


@pytest.fixture
def theirs(tmp_path, monkeypatch):
    monkeypatch.delenv("SUDO_UID", raising=False)
    (tmp_path / "theirs").mkdir()
    os.chown(tmp_path / "theirs", USER.pw_uid, USER.pw_gid)
    return tmp_path / "theirs"


@pytest.fixture
def secret(tmp_path):
    """A file of root's, which no test may change or give away."""
    path = tmp_path / "private" / "inner" / "secret.log"
    path.parent.mkdir(parents=True)
    path.write_text("secret\n")
    yield path
    assert (path.read_text(), os.listdir(path.parent)) == ("secret\n", [path.name])
    assert {one.stat().st_uid for one in (path, *path.parents[:2])} == {0}


def plant(link: Path, target: Path) -> None:
    link.symlink_to(target)
    os.lchown(link, USER.pw_uid, USER.pw_gid)


def test_give_changes_a_tree_and_nothing_that_links_lead_to(tmp_path, theirs, secret):
    (theirs / "mds/store").mkdir(parents=True)
    (theirs / "mds/store/data").touch()
    plant(theirs / "mds/file", secret)
    plant(theirs / "mds/folder", secret.parent)
    (tmp_path / "of-root").symlink_to("theirs")
    ownership.give(str(tmp_path / "of-root/mds"), USER)
    assert {(theirs / name).stat().st_uid for name in ("mds", "mds/store", "mds/store/data")} == {USER.pw_uid}
    plant(theirs / "data", secret.parents[1])
    for name in ("data", "data/inner"):
        with pytest.raises(OSError, match="leads through a link"):
            ownership.give(str(theirs / name), USER)


def test_root_starts_nothing_from_a_state_directory_of_another_user(theirs, monkeypatch):
    state = StateDir(str(theirs))
    with pytest.raises(UserError, match="another user can change it"):
        state.create()
    with pytest.raises(UserError, match="another user can change it"), state.locked():
        pass
    assert not os.listdir(theirs)
    assert not any(path.startswith(state.path) for path in (state.mount_log("/mnt"), state.session_file("/mnt")))
    monkeypatch.setenv("SUDO_UID", str(USER.pw_uid))
    state.create()


@pytest.mark.parametrize("replaced", ["log", "log/secret.log"])
def test_log_is_not_reopened_through_a_link(theirs, secret, replaced):
    (theirs / "log").mkdir()
    with open(theirs / "log/secret.log", "ab") as file:
        log = LogFile(file.fileno())
        (theirs / replaced).rename(theirs / "rotated")
        plant(theirs / replaced, secret.parent if replaced == "log" else secret)
        with pytest.raises(OSError, match="link"):
            log.reopen()


def test_list_of_nodes_does_not_copy_a_file_of_root(theirs, secret):
    files = MachineFiles(theirs)
    plant(files.nodes, secret)
    with pytest.raises(UserError, match="symbolic links"):
        files.write_nodes(["tcp:a:1"])
    assert not files.former_nodes.exists()


def test_status_of_a_holder_counts_only_if_its_user_wrote_it(theirs):
    path, own = str(theirs / "holder"), status.Status(1, 2, 0, True, processes.identity(os.getpid()))
    status.write(path, own)
    assert status.read(path) == own
    os.chown(path, USER.pw_uid, USER.pw_gid)
    assert status.read(path) is None


def test_bundle_takes_no_logs_through_a_link(theirs, secret):
    plant(theirs / "log", secret.parent)
    with pytest.raises(UserError, match="is a link"):
        bundle.parts((), None, str(theirs))["log/secret.log"]()


def test_bundle_of_a_server_without_log_files_lacks_nothing(tmp_path):
    assert bundle.parts((), None, str(tmp_path))["log/files.txt"]() == ""


def test_bundle_lists_no_directory_through_a_link(theirs, secret):
    plant(theirs / "log", secret.parents[1])
    with pytest.raises(NotADirectoryError):
        bundle.parts((), None, str(theirs))["log/files.txt"]()
