"""Slips in typing, and installations that lack something, end with one line before anything is changed."""

import os
import subprocess
import sys

import pytest

from harness.users import run_as
from shoalfs.__main__ import main
from shoalfs.cli.reports.this_machine import ThisMachine

NAMELESS = 54_321


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("sync", "data", "shoal:/x"), "write shoal://x"),
        (("sync", "data", "s3:/bucket/x"), "write s3://bucket/x"),
        (("sync", "data", "gpu7:/dir"), "other machines"),
        (("sync", "data", "gpu7:dir"), "other machines"),
        (("sync", "shoal:/x", "copy"), "write shoal://x"),
        (("sync", "data", "~/copy"), "$HOME"),
        (("sync", "data", "shoal://", "--delete"), "write shoal://."),
        (("sync", "data", "s3://bucket/", "--delete", "--endpoint", "http://127.0.0.1:1"), "a whole bucket"),
        (("sync", "/", "copy", "--dry-run"), "empty variable"),
        (("sync", "data", "copy", "--delete", "--exclude", ""), "--exclude is empty"),
        (("dataset", "create", "set:v1", "/"), "empty variable"),
        (("dataset", "export", "set:v1", "shoal:/x"), "write shoal://x"),
        (("dataset", "export", "set:v1", "s3://bucket"), "shoal sync"),
        (("snapshot", "restore", "/", "daily", "--delete"), "empty variable"),
        (("snapshot", "restore", "/a", "daily", "--to", "shoal://", "--replace"), "empty variable"),
        (("backup", "restore", "/", "--overwrite"), "empty variable"),
        (("scratch", "set", "/"), "empty variable"),
        (("dump", "gpu7:/dump"), "other machines"),
        (("down", "--state", ""), "--state is empty"),
        (("rm", "shoal://a", "--mds", ""), "--mds is empty"),
        (("s3", "key", "create", "--user", "0", "--bucket", ""), "--bucket is empty"),
        (("change-log", "on", "--keep", "3m"), "months as days"),
    ],
)
def test_slip_is_refused_and_makes_no_file(tmp_path, monkeypatch, capfd, words, cause):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/model").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOAL_STATE", str(tmp_path / "state"))
    monkeypatch.setattr("shoalfs.host.state_dir.default_path", lambda *_: str(tmp_path / "state"))
    assert main(words) == 2
    assert cause in capfd.readouterr().err
    assert os.listdir(tmp_path) == ["data"]


_WITHOUT_EXTRAS = """
import sys
from importlib.abc import MetaPathFinder

class Missing(MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name in "awscrt multipart obstore grpc google fsspec torch pyverbs".split():
            raise ModuleNotFoundError(name, name=name)

sys.meta_path.insert(0, Missing())
from shoalfs.__main__ import main
from shoalfs.cli.table import Sections

def build(group):
    for command in getattr(group, "commands", {}).values():
        build(command)

build(Sections())
for words in sys.argv[1:]:
    print(main(words.split()))
"""


@pytest.mark.long
def test_commands_load_without_extras_and_name_the_one_that_they_need(tmp_path):
    lines = ["s3 serve", "s3 key create --user 0", "s3 bucket allow-anonymous-read abc on"]
    lines += ["sync . s3://bucket/x --endpoint http://127.0.0.1:1"]
    done = subprocess.run(
        [sys.executable, "-c", _WITHOUT_EXTRAS, *lines],
        cwd=tmp_path,
        env=os.environ | {"SHOAL_STATE": str(tmp_path / "state")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.split() == ["2"] * 4, done.stderr
    assert [line.rpartition("shoalfs[")[2] for line in done.stderr.splitlines()] == ["s3]'"] * 3 + ["objects]'"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_user_without_a_name_learns_that_and_the_way_without_a_mount(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(ThisMachine, "fuse_device", lambda _: "")
    assert not run_as(ThisMachine().user_name)
    assert f"user {NAMELESS} has no name" in run_as(ThisMachine().user_name, NAMELESS, NAMELESS)
    monkeypatch.setattr(ThisMachine, "user_name", lambda _: "has no name")
    assert main(["up", str(tmp_path / "mnt"), "--mkdir", "--state", str(tmp_path / "state")]) == 2
    errors = capfd.readouterr().err
    assert ("/etc/passwd" in errors, "--no-mount" in errors) == (True, True)
