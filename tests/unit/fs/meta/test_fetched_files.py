"""The contents of small files are bounded, and reading one pushes out none that was fetched ahead."""

from shoalfs.fs.meta.fetched_files import ENTRY_BYTES, FetchedFiles
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.mds.messages import Inode


def inode(ino, data_version=1):
    return Inode(ino, 0o100644, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, version=1, data_version=data_version)


def file(ino, data=b"x"):
    return FetchedFile(inode(ino), data, ())


def test_those_that_were_put_first_go_first():
    files = FetchedFiles(3 * (ENTRY_BYTES + 1))
    for ino in (1, 2, 3, 1):
        files.put(ino, file(ino))
    assert files.get(inode(2)) == file(2)
    files.put(4, file(4))
    assert [files.get(inode(ino)) for ino in (1, 2, 3, 4)] == [file(1), None, file(3), file(4)]
    assert files.get(inode(4, data_version=2)) is None
    files.put(5, file(5, bytes(3 * ENTRY_BYTES)))
    assert files.get(inode(5)) is None
