"""Which filesystems a backup of the cluster's root covers."""

from types import SimpleNamespace

import pytest

from shoalfs.base.errors import PeerUnreachable
from shoalfs.cli.commands.snapshots.backup import _for_each


def test_run_fails_if_only_this_machine_s_table_of_filesystems_is_known():
    def further(first, *, asks=True):
        if asks:
            raise PeerUnreachable("main was away")
        return [SimpleNamespace(filesystem="kv")]

    options = dict.fromkeys(("mds", "config", "filesystem"))
    cluster, done = SimpleNamespace(first=lambda: SimpleNamespace(filesystem=""), further=further, **options), []
    with pytest.raises(PeerUnreachable, match="main was away"):
        _for_each("/", cluster, lambda reach, path: done.append(reach.filesystem))
    assert done == ["", "kv"]
