"""The link by which mount(8) finds an installation."""

import os
import sys
from pathlib import Path

import pytest

from shoalfs.base.errors import UserError
from shoalfs.host.mount_helper_link import helper, link, take_all_away, take_away


def test_a_link_is_made_once_moved_and_taken_away(tmp_path: Path):
    place, first, second = tmp_path / "sbin", "/opt/first/bin/mount.shoal", "/opt/second/bin/mount.shoal"
    assert link(str(place), first) == f"{place} leads to {first}"
    assert "is there already" in link(str(place), first)
    assert link(str(place), second) == f"{place} leads to {second}, no longer to {first}"
    assert os.readlink(place) == second
    assert take_away(str(place)) == f"removed {place}, which led to {second}"
    assert take_away(str(place)) == f"{place} is not there"
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("make", [Path.touch, Path.mkdir, lambda place: place.symlink_to("/usr/bin/other")])
def test_what_somebody_else_put_there_stays(tmp_path: Path, make):
    place = tmp_path / "mount.shoal"
    make(place)
    for change in (lambda: link(str(place), "/opt/bin/mount.shoal"), lambda: take_away(str(place))):
        with pytest.raises(UserError, match="not a link that shoalfs made"):
            change()
    assert os.path.lexists(place)


def test_link_of_the_package_stays(tmp_path: Path):
    place = tmp_path / "mount.shoal"
    place.symlink_to("/usr/lib/shoalfs/package/bin/mount.shoal")
    assert "stays" in take_away(str(place))
    assert place.is_symlink()


def test_the_helper_is_that_of_this_environment():
    assert helper() == str(Path(sys.executable).with_name("mount.shoal"))
    assert os.access(helper(), os.X_OK)


def test_removal_of_both_links_is_reported_in_one_line(tmp_path, monkeypatch):
    for constant, name in (("PLACE", "mount.shoal"), ("UMOUNT_PLACE", "umount.fuse.shoalfs")):
        monkeypatch.setattr(f"shoalfs.host.mount_helper_link.{constant}", str(tmp_path / name))
        link(str(tmp_path / name), f"/opt/{name}")
    assert take_all_away().isprintable()
    assert not list(tmp_path.iterdir())
