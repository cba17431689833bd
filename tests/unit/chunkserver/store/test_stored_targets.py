"""Target directories as releases have left them open whole, in real files, before and after a power cut."""

import tarfile
import time
from contextlib import closing
from pathlib import Path

import pytest

from chunkserver_support import content
from harness.daemons import stored
from shoalfs.base.ids import ChunkId
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.target_dir import cluster_of


def opened(path: Path, boot_id: str) -> ChunkStore:
    disk = RealDisk()
    disk.boot_id = lambda: boot_id
    return ChunkStore(disk, str(path), cluster_id=cluster_of(disk, str(path)), fresh_uuid=b"", clock_ns=time.time_ns)


def verified(store: ChunkStore) -> dict:
    return {chunk: store.verify(chunk, deep=True) for chunk, _ in store.chunks_after(ChunkId(0), 1_000_000)}


@pytest.mark.long
@pytest.mark.parametrize("release", stored.releases())
def test_target_of_a_release_gets_a_checkpoint_at_its_first_start(tmp_path, caplog, release):
    caplog.set_level("INFO")
    stored.unpack(release, tmp_path)
    path = min(tmp_path.glob("state/**/segments")).parent
    store = opened(path, "first")
    rows = verified(store)
    store.delete([rows.popitem()[0]])
    store.abandon()
    with closing(opened(path, "second")) as store:
        assert verified(store) == rows != {}
    assert "rebuilding" not in caplog.text


@pytest.mark.parametrize("boot_id", ["an earlier boot", "a later boot"])
def test_stored_checkpoint_and_log_are_read(tmp_path, caplog, boot_id):
    """Its process was killed in the earlier boot, with chunks 25 and 26 in the log."""
    caplog.set_level("INFO")
    with tarfile.open(Path(__file__).with_name("target-with-checkpoint.tar.xz")) as archive:
        archive.extraction_filter = tarfile.tar_filter
        archive.extractall(tmp_path)
    opened(tmp_path / "target", boot_id).abandon()
    with closing(opened(tmp_path / "target", "the last boot")) as store:
        found = {chunk: bytes(store.reader.get(chunk, 0, 100).data) for chunk in verified(store)}
    assert found == {chunk: content(chunk, 100) for chunk in range(1, 27) if chunk not in (5, 6)}
    assert "rebuilding" not in caplog.text
