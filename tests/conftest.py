"""What all tiers share: in CI the random choices of hypothesis are always the same ones.

A run in CI says whether this commit is good, so it must not depend on luck. Everywhere else each run tries other
examples.
"""

import os

import pytest
from hypothesis import settings

settings.register_profile("ci", derandomize=True, print_blob=True)
if os.environ.get("CI"):
    settings.load_profile("ci")


@pytest.fixture(scope="session", autouse=True)
def own_cache_directory(tmp_path_factory):
    """Commands leave nothing in the user's own."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield
