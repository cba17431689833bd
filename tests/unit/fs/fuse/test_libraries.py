"""A mount does not start with a library that lacks a private name."""

import pytest
import trio

from shoalfs.base.errors import UserError
from shoalfs.fs.fuse import mount
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.fs.fuse.libraries import check_libraries


@pytest.mark.parametrize(
    ("owner", "name"), [(pyfuse3, "_session_loop"), (pyfuse3, "_wait_fuse_readable"), (trio._core, "_run")]
)
async def test_missing_name_stops_the_mount_at_once(monkeypatch, owner, name):
    check_libraries()
    monkeypatch.delattr(owner, name)
    with pytest.raises(UserError, match=rf"^\w+ [\d.]+ lacks .*{name}.*: install"):
        await mount.run(None, None)
