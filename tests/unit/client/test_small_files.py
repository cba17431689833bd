"""The contents of small files are bounded, and reading one pushes out none that was fetched ahead."""

from shoalfs.client.small_files import ENTRY_BYTES, SmallFiles
from shoalfs.mds.messages import Inode


def inode(ino, data_version=1):
    return Inode(ino, 0o100644, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, version=1, data_version=data_version)


def test_those_that_were_put_first_go_first():
    small = SmallFiles(3 * (ENTRY_BYTES + 1))
    for ino in (1, 2, 3, 1):
        small.put(inode(ino), b"%d" % ino)
    assert small.get(inode(2)) == b"2"
    small.put(inode(4), b"4")
    assert [small.get(inode(ino)) for ino in (1, 2, 3, 4)] == [b"1", None, b"3", b"4"]
    assert small.get(inode(4, data_version=2)) is None
    small.put(inode(5), bytes(3 * ENTRY_BYTES))
    assert small.get(inode(5)) is None
