"""Files move between two pools and back under a program that writes them, while daemons are killed."""

import threading
from collections.abc import Iterator

import pytest

from harness.cluster import require_fuse
from harness.daemons.data_cluster import DataCluster, data_cluster
from harness.faults.data_nemesis import DataLoad, DataNemesis
from harness.machine.hosts import require_hosts
from harness.waits import wait_until


@pytest.fixture
def cluster() -> Iterator[DataCluster]:
    require_hosts()
    require_fuse()
    with data_cluster(4, mds={"replicas": 2, "min_ack": 2, "target_out_ms": 60_000}) as cluster:
        cluster.command("pool", "create", "other", "--replicas", 2)
        yield cluster


class Mover:
    """Moves everything to the other pool and back, until :meth:`stop`."""

    def __init__(self, cluster: DataCluster) -> None:
        self.cluster = cluster
        self.moves = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopping.is_set():
            for pool in ("other", "default"):
                # A server may be dead, or the program faster: then some of it stays, and the next round moves it.
                said = self.cluster.command("tier", "move", self.cluster.point, pool, "-r", check=False)
                self.moves += said.startswith("moved") and not said.startswith("moved 0 B")

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()


@pytest.mark.release
def test_files_that_move_under_a_writer_lose_nothing(cluster: DataCluster):
    load = DataLoad(cluster, 2)
    mover = Mover(cluster)
    try:
        nemesis = DataNemesis(cluster, load, 2)
        nemesis.strike(nemesis.kill_server)
        nemesis.strike(nemesis.power_of_one)
        nemesis.kill_metadata()
        wait_until(lambda: "at risk" in cluster.command("status", check=False), "the cluster is back", 90.0)
        moves = mover.moves
        wait_until(lambda: mover.moves >= moves + 2, "two more moves have moved something", 60.0)
        mover.stop()
        report = load.finish()
    finally:
        mover.stop()
        load.end()
    assert report["counts"]["fsyncs"] >= 5
    assert not report["counts"].get("lost")
    assert not report["counts"].get("wrong")
    wait_until(lambda: "fsck: clean" in cluster.command("fsck", "--deep", check=False), "fsck is clean", 60.0)
