"""Both LMDB files are read at random: in one larger than memory, reading ahead brings dozens of pages for each row."""

from contextlib import closing
from pathlib import Path

import pytest

from shoalfs.chunkserver.store.index import Index
from shoalfs.chunkserver.store.io_watchdog import Watch
from shoalfs.mds.store.lmdb_store import LmdbStore


@pytest.mark.parametrize("opened", [LmdbStore.open, lambda path: Index(path, Watch(1000))], ids=["metadata", "chunks"])
def test_the_kernel_is_told_not_to_read_ahead(tmp_path, opened):
    with closing(opened(str(tmp_path / "store"))):
        lines = iter(Path("/proc/self/smaps").read_text().splitlines())
    assert any(str(tmp_path) in line and line.endswith("data.mdb") for line in lines)
    assert "rr" in next(line for line in lines if line.startswith("VmFlags:")).split()
