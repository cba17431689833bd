"""The attributes by which a mount answers ordinary users."""

import errno

import msgspec
import pytest

from shoalfs.base.errors import PosixError
from shoalfs.host import mount_attributes as attributes
from shoalfs.mds import messages as m
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.pending.test_local_names import cluster  # noqa: F401
from unit.fs.pending.test_pending_steps import LARGE, at_leader, mount  # noqa: F401

USER = m.Credentials(1000, 100, (7,), is_checked=True)  # as from the kernel


@pytest.mark.parametrize("data", [b"", b"data", LARGE], ids=["empty", "in its inode", "in a chunk"])
async def test_reading_the_commit_attribute_commits_a_closed_file(mount, data):  # noqa: F811
    one, top = mount
    ino = await one.write_file(b"f", data, top)
    assert ino in one.new_files
    assert await one.vfs.xattrs.get(USER, ino, attributes.COMMIT) == b""
    assert (await at_leader(one, ino)).size_bytes == len(data)


async def test_usage_is_shown_only_to_those_whom_it_concerns(mount):  # noqa: F811
    one, top = mount
    closed = (await one.vfs.mkdir(ROOT, top, b"closed", 0o711)).ino

    async def asked(name, ino=top):
        try:
            return msgspec.json.decode(await one.vfs.xattrs.get(USER, ino, name), type=m.AccountStatus).account.id
        except PosixError as error:
            return errno.errorcode[error.errno]

    assert await asked(attributes.QUOTA, closed) == "EACCES"
    endings = (b".user.1000", b".group.7", b".user.0", b".group.8", b".user.9999999999", b".user.-1")
    found = [await asked(attributes.QUOTA + ending) for ending in endings]
    assert found == [1000, 7, "EACCES", "EACCES", "EINVAL", "ENOTSUP"]


@pytest.mark.parametrize("name", [m.USAGE_XATTR, attributes.QUOTA])
async def test_usage_of_a_directory_needs_read_permission(mount, name):  # noqa: F811
    one, top = mount
    private = (await one.vfs.mkdir(ROOT, top, b"private", 0o711)).ino
    with pytest.raises(PosixError, match="Permission denied"):
        await one.vfs.xattrs.get(USER, private, name)
    await one.vfs.attributes.setattr(m.SetAttr(ROOT, private, mode=0o750, gid=7))
    assert await one.vfs.xattrs.get(USER, private, name)
