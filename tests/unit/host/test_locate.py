"""What a command says when it finds no cluster."""

import os

import pytest

from shoalfs.base.errors import UserError
from shoalfs.host import connection, joined, mountinfo


@pytest.mark.parametrize(
    ("owner", "remedy"),
    [
        (0, "^this command needs an operator.* at /mnt: ask an operator"),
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
