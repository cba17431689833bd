import pytest

from chunkserver_support import Rig
from harness.steady_clock import JumpingClock
from shoalfs.chunkserver.store.io_watchdog import Watch
from shoalfs.mds.client.session import boot_time


@pytest.fixture
def make_rig(tmp_path):
    """Makes rigs, and closes what is still open at the end."""
    rigs: list[Rig] = []

    def make(**options) -> Rig:
        rigs.append(Rig(tmp_path / f"index-{len(rigs)}", **options))
        return rigs[-1]

    yield make
    for rig in rigs:
        rig.disk.kill()
        rig.store._index.abandon()


@pytest.fixture
def rig(make_rig):
    return make_rig()


@pytest.fixture
def patient_clock():
    """Jumps ahead when nothing happens, but not while a worker thread is busy."""
    return JumpingClock()


@pytest.fixture
def steady_watch(monkeypatch):
    """Calls to disks are timed by the test's steady clock: a disk is late only if the test holds it up."""
    monkeypatch.setattr(Watch.__init__, "__defaults__", (boot_time,))
