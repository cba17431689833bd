"""What a command says when it finds no cluster."""

import os

import pytest

from shoalfs.base.errors import UserError
from shoalfs.host import connection, joined, mountinfo, usable_mounts


@pytest.mark.parametrize(
    ("owner", "remedy"),
    [
        (0, "^this is for operators: .* through /mnt: ask an operator"),
        (1000, "at /mnt: name it.* --mds unix:/mds$"),
        (1001, "start one"),
    ],
)
def test_user_without_a_cluster_is_told_of_a_trusted_mount(monkeypatch, tmp_path, owner, remedy):
    mount = mountinfo.Mount("0:1", "/", "/mnt", "fuse.shoalfs", "shoalfs:unix:/mds", (f"user_id={owner}",))
    monkeypatch.setattr(mountinfo, "mounts", lambda: [mount])
    monkeypatch.setattr(joined, "default_config", lambda state: None)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with pytest.raises(UserError, match=remedy):
        connection.locate(None, None, None)


@pytest.mark.parametrize("node", ["tcp:127.0.0.1:7400", "tcp:192.0.2.1:7400"])
def test_user_of_a_foreign_mount_is_refused_before_any_connection(monkeypatch, node):
    mount = mountinfo.Mount("0:1", "/", "/mnt", "fuse.shoalfs", f"shoalfs:{node}", ("user_id=0",))
    monkeypatch.setattr(joined, "config_with", lambda nodes: None)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(UserError, match=r"^this is for operators") as refusal:
        connection.locate(None, None, None, mount).carriers()
    assert usable_mounts.may_answer(refusal.value, mount)
    assert connection.locate([node], None, None, mount).carriers(), "an address that is named is tried"
