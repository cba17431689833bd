"""A real chunkserver behind a slow link. The clock is simulated."""

import pytest
import trio

from chunkserver_support import content
from harness.in_process.one_chunkserver import running
from shoalfs.base.limits import KIB, MIB


@pytest.mark.release
async def test_puts_and_gets_are_slow_and_the_heartbeat_says_so(tmp_path, patient_clock):
    data = content(1, MIB)
    async with running(tmp_path) as cluster:
        link = cluster.fabric.interfaces["cs"]
        link.bytes_per_s, link.queued_bytes = 96 * KIB, 96 * KIB
        began = trio.current_time()
        await cluster.put(1, 7, data, durable=True)
        assert cluster.mds.heartbeats[-1].waiting_peers == 1
        assert await cluster.get(1, 7, data) == data
        assert trio.current_time() - began > 21
        assert link.receiving.carried_bytes == pytest.approx(MIB, rel=0.01)
