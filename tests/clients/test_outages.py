"""Outages pause a training job, and do not change its result."""

import pytest

from harness.cluster import require_fuse
from harness.faults.outages import survive_outages
from harness.machine.hosts import require_hosts

TTL_MS = 2_000


@pytest.mark.release
def test_job_goes_through_outages_and_ends_with_the_same_weights():
    require_fuse()
    require_hosts()
    survive_outages(2.5 * TTL_MS / 1000, {"session_ttl_ms": TTL_MS})
