"""The driver is killed after each change that a call makes. Its successor gets the same call, or the opposite one."""

import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import grpc
import pytest

from harness.cluster import COMMAND_S
from harness.kubernetes.csi import GIB, Site, refused, site_of
from harness.waits import wait_until
from shoalfs.csi import messages as m

_DYING = Path(__file__).parents[1] / "harness/kubernetes/dying_driver.py"


class Crashing:
    def __init__(self, site: Site) -> None:
        self._order = site.directory / "die-after"
        self._deaths, self._hold = self._order.with_suffix(".deaths"), self._order.with_suffix(".hold")
        self._deaths.touch()
        self._seen = 0
        self.csi = site.driver()
        self.csi.start(("-P", _DYING, self._order))

    def wait_killed(self, why: str = "") -> None:
        self._seen += 1
        wait_until(lambda: self._deaths.stat().st_size == self._seen, f"it has killed itself: {why}", COMMAND_S)

    def start(self) -> None:
        self._hold.unlink()
        self.csi.wait_answers()

    def dies(self, changes: int, call: Callable[[], object]) -> bool:
        """Whether ``call`` has made so many changes. Then a new driver runs."""
        self.arm(changes)
        try:
            call()
        except grpc.RpcError as error:
            self.wait_killed(error.details())
            self.start()
            return True
        self.arm(0)
        return False

    def arm(self, changes: int) -> None:
        self._hold.touch()
        self._order.with_suffix(".new").write_text(str(changes))
        self._order.with_suffix(".new").rename(self._order)

    def at_each_change(self, call: Callable[[], object], least: int) -> Iterator[None]:
        """Yields after each crash in ``call``, which has to make ``least`` changes."""
        for changes in itertools.count(1):
            if not self.dies(changes, call):
                assert changes > least
                return
            yield


@pytest.fixture
def site(session_cluster):
    with site_of(session_cluster) as site:
        yield site


@pytest.mark.release
def test_create_and_expand_leave_the_whole_volume_or_none(site):
    driver = Crashing(site)
    csi, volume = driver.csi, f"{site.root}/data"
    csi.create("first")
    create = partial(csi.create, "data", mode="0750", uid="7")
    for number, _ in enumerate(driver.at_each_change(create, least=6)):
        assert os.listdir(site.files(site.root) / ".making") == []
        assert (volume in csi.listed()) == site.files(volume).exists()
        assert create() == volume
        assert (site.files(volume).stat().st_mode & 0o7777, site.files(volume).stat().st_uid) == (0o750, 7)
        assert m.OneVolume(m.Volume(GIB, volume)) in csi(m.LIST).entries
        site.files(volume).rename(site.files(f"{volume}-{number}"))
    expand = partial(csi, m.EXPAND, volume, m.CapacityRange(2 * GIB))
    assert driver.dies(1, expand)
    assert expand() == m.Expanded(2 * GIB)


@pytest.mark.release
def test_delete_is_finished_by_the_successor_without_being_asked(site):
    driver = Crashing(site)
    csi = driver.csi
    assert driver.dies(1, partial(csi, m.DELETE, csi.create("first")))
    csi(m.DELETE, f"{site.root}/first")
    deleted = site.files(site.root) / ".deleted"
    wait_until(lambda: not os.listdir(deleted), "the first is removed")
    volume = csi.create("data")
    for number in range(20):
        (site.files(volume) / f"{number}").mkdir()
    assert driver.dies(1, partial(csi, m.DELETE, volume))
    assert csi.listed() == []
    wait_until(lambda: not os.listdir(deleted), "the files are removed")

    volume = csi.create("data")
    for number in range(20):
        (site.files(volume) / f"{number}").mkdir()
    driver.arm(10)
    with suppress(grpc.RpcError):  # it may die before its answer has left
        csi(m.DELETE, volume)
    driver.wait_killed()
    assert os.listdir(deleted)
    driver.start()
    wait_until(lambda: not os.listdir(deleted), "the rest is removed")


@pytest.mark.release
@pytest.mark.parametrize("repeats", [True, False], ids=["repeated", "taken back"])
def test_stage_mounts_once_or_not_at_all(site, repeats):
    driver = Crashing(site)
    csi, point = driver.csi, site.staging()
    volume = csi.create("data")
    for _ in driver.at_each_change(partial(csi.stage, volume, point), least=2):
        if repeats:
            csi.stage(volume, point)
            assert site.mounted() == [str(point)]
        csi.unstage(volume, point)
        wait_until(lambda: not site.mount_processes(point), "no mount is left, and none is starting")
        assert site.mounted() == []


@pytest.mark.release
def test_publish_never_shows_a_writable_mount_and_the_way_back_leaves_nothing(site):
    driver = Crashing(site)
    csi, point, target = driver.csi, site.staging(), site.target()
    volume = csi.create("data")
    csi.stage(volume, point)
    publish = partial(csi.publish, volume, point, target, readonly=True)
    for _ in driver.at_each_change(publish, least=4):
        assert not site.mounted(target) or os.statvfs(target).f_flag & os.ST_RDONLY
        publish()
        assert site.mounted(target) == [str(target)]
        assert os.statvfs(target).f_flag & os.ST_RDONLY
        with refused("ALREADY_EXISTS"):
            csi.publish(volume, point, target)
        csi.unpublish(volume, target)
    for _ in driver.at_each_change(partial(csi.unpublish, volume, target), least=2):
        csi.unpublish(volume, target)
        assert not target.exists()
        publish()
    for _ in driver.at_each_change(partial(csi.unstage, volume, point), least=2):
        csi.unstage(volume, point)
        assert site.mounted() == list(site.state.glob("csi/*")) == []
        csi.stage(volume, point)
