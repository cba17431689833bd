"""Which calls wait for their commit, as docs/reference/durability.md says."""

import pytest

from shoalfs.fs.base.settings import Deferred, MountSettings
from shoalfs.process.config import MountTable


@pytest.mark.parametrize(
    ("options", "level"),
    [
        ({"close": "early"}, Deferred.OUTSIDE_BURSTS),
        ({}, Deferred.SMALL_CHANGES),
        ({"close": "commit"}, Deferred.NAMES),
        ({"close": "commit", "names": "durable"}, Deferred.NEW_FILES),
        ({"names": "durable"}, Deferred.NEW_FILES),
        ({"close": "early", "names": "durable"}, Deferred.NEW_FILES),
        ({"close": "durable"}, Deferred.OPEN_FILES),
        ({"close": "early", "sync": True}, Deferred.OPEN_FILES),
    ],
)
@pytest.mark.parametrize("level_max", [Deferred.NOTHING, Deferred.SIZES, Deferred.OUTSIDE_BURSTS])
def test_the_options_choose_what_is_deferred(options: dict, level: Deferred, level_max: Deferred):
    settings = MountSettings(MountTable(**options), deferred_max=level_max)
    assert [*filter(settings.defers, Deferred)] == [each for each in Deferred if each <= min(level, level_max)]
    assert settings.syncs_at_close == (level is Deferred.OPEN_FILES)
