"""`shoal cluster restore` keeps the former metadata together, also if it was interrupted."""

import os
from pathlib import Path

import pytest

from shoalfs.cli.cluster import restoring


def fill(directory, *names):
    for name in names:
        (directory / name).write_text(name)


def test_repeated_restore_keeps_log_and_store_in_one_directory(tmp_path, monkeypatch):
    fill(tmp_path, "journal", "store")
    rename = Path.rename

    def failing(path, to):
        if path.name == "store":
            raise OSError("interrupted")
        rename(path, to)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", failing)
        with pytest.raises(OSError, match="interrupted"):
            restoring._put_aside(tmp_path)
    restoring._put_aside(tmp_path)
    (former,) = tmp_path.iterdir()
    assert sorted(os.listdir(former)) == ["journal", "store"]


@pytest.mark.parametrize("before", [["journal", "store"], ["journal"], ["store"]])
def test_metadata_of_an_earlier_restore_is_not_changed(tmp_path, before):
    earlier = tmp_path / "before-restore-20200101T000000Z"
    earlier.mkdir()
    fill(earlier, *before)
    fill(tmp_path, "journal", "store")
    restoring._put_aside(tmp_path)
    assert [sorted(os.listdir(one)) for one in sorted(tmp_path.iterdir())] == [before, ["journal", "store"]]
