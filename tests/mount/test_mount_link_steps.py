"""Files that get their names by link and unlink, as git's objects do. Which of the links are steps is tested in
tests/unit/fs/pending/test_file_steps.py."""

import os
from pathlib import Path

COUNT = 100


def content(number: int) -> bytes:
    """Every tenth is too large for its inode."""
    return b"%d " % number * (1 if number % 10 else 10_000)


def test_linked_files_have_their_names_and_counts_on_both_mounts(mnt: Path, there: Path):
    temporary = mnt / "temporary"
    for number in range(COUNT):
        temporary.write_bytes(content(number))
        os.link(temporary, mnt / str(number))
        assert temporary.stat().st_nlink == 2
        if number == COUNT // 2:
            assert (there / str(number)).stat().st_nlink == 2
        temporary.unlink()
        assert (mnt / str(number)).stat().st_nlink == 1
    for point in (there, mnt):
        found = {int(path.name): (path.stat().st_nlink, path.read_bytes()) for path in point.iterdir()}
        assert found == {number: (1, content(number)) for number in range(COUNT)}
