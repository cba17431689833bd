"""The index under several threads: it has no locks of LMDB's own, so its threads have to take turns."""

import os
import stat
import subprocess
import sys
import threading

import lmdb
import pytest

from shoalfs.base.ids import ChunkId
from shoalfs.base.limits import DISK_CALL_MS_MAX
from shoalfs.chunkserver.store.index import Addition, Index, Row, pack_key, pack_row
from shoalfs.chunkserver.store.io_watchdog import Watch

CHUNKS = 400  # several pages of LMDB
ROUNDS = 300


def row(round_: int, chunk: int) -> Row:
    return Row(round_ + 1, chunk * 4096, 4096, round_, bytes(16))


@pytest.mark.long
def test_readers_see_all_of_a_transaction_or_nothing_of_it(tmp_path):
    index = Index(str(tmp_path / "index"), Watch(DISK_CALL_MS_MAX))
    for chunk in range(1, CHUNKS + 1):
        index.add(Addition(1, [(pack_key(chunk), pack_row(*row(0, chunk)))], 8192, 0))
    done = threading.Event()
    wrong: list[object] = []
    read = [0, 0, 0]

    def look(reader: int) -> None:
        while not done.is_set():
            found = index.after(ChunkId(0), 2 * CHUNKS)
            one = index.get(ChunkId(CHUNKS // 2))
            rounds = {entry.segment for _, entry in found}
            if len(found) != CHUNKS or len(rounds) != 1 or one is None or one.segment < min(rounds):
                wrong.append((len(found), rounds, one))
                return
            read[reader] += 1

    readers = [threading.Thread(target=look, args=(reader,)) for reader in range(len(read))]
    for thread in readers:
        thread.start()
    try:
        for round_ in range(1, ROUNDS):
            with index.write() as changes:
                for chunk in range(1, CHUNKS + 1):
                    changes.drop(ChunkId(chunk), row(round_ - 1, chunk))
                    changes.put(ChunkId(chunk), row(round_, chunk))
    finally:
        done.set()
        for thread in readers:
            thread.join(30.0)
    assert wrong == []
    assert all(read)
    assert index.known(ChunkId(1)) in (None, row(ROUNDS - 1, 1))
    index.close()


@pytest.mark.long
def test_a_new_index_has_the_format_that_all_versions_read(tmp_path):
    """Whatever the environment says about new files."""
    make = (
        "import sys\n"
        "from shoalfs.chunkserver.store.index import Index\n"
        "from shoalfs.chunkserver.store.io_watchdog import Watch\n"
        "Index(sys.argv[1], Watch(1000)).close()"
    )
    subprocess.run(
        [sys.executable, "-c", make, tmp_path / "index"],
        env={**os.environ, "LMDB_DEFAULT_LIB_VERSION": "1"},
        check=True,
    )
    with lmdb.open(str(tmp_path / "index"), lock=False, max_dbs=3, create=False) as env:
        assert env.lib_version()[0] == 0


def test_an_index_is_its_owners_alone(tmp_path):
    for _ in range(2):
        index = Index(str(tmp_path / "index"), Watch(1000))
        index.close()
        assert stat.S_IMODE((tmp_path / "index" / "data.mdb").stat().st_mode) == 0o600
        (tmp_path / "index" / "data.mdb").chmod(0o644)  # as older versions made it
