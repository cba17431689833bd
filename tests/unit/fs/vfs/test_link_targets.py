"""The targets of symlinks that a mount remembers."""

from types import SimpleNamespace

import pytest

from shoalfs.fs.vfs.link_targets import LinkTargets


@pytest.mark.parametrize(
    ("count", "missed_min", "missed_max"), [(1_000, 0, 0), (1_100, 100, 250), (4_000, 3_000, 3_500)]
)
def test_epochs_miss_about_as_many_links_as_do_not_fit(monkeypatch, count, missed_min, missed_max):
    monkeypatch.setattr("shoalfs.fs.vfs.link_targets._BYTES_MAX", 1_000 * 300)
    targets, links = LinkTargets(), [SimpleNamespace(ino=ino, btime_ns=1) for ino in range(count)]
    for _ in range(3):
        missed = 0
        for link in links:
            if (found := targets.get(link)) is None:
                missed += 1
                targets.put(link, b"%44d" % link.ino)
            assert found in (None, b"%44d" % link.ino)
    assert missed_min <= missed <= missed_max
