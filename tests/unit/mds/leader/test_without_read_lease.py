"""A leader that may not trust clocks (`mds.read_lease = false`) does its background work like any other."""

from dataclasses import replace

import msgspec
import pytest
import trio

from harness.in_process.vfs_world import world
from unit.fs.meta.test_metadata_cache import for_ever, live_sessions


@pytest.mark.long
async def test_a_silent_session_ends(tmp_path):
    async with world(tmp_path, chunkservers=1, replicas=1, session_ttl_ms=1_000) as cluster:
        await cluster.stop_mds()
        table = msgspec.structs.replace(cluster.mds_options.table, read_lease=False, session_courtesy_ms=0)
        cluster.mds_options = replace(cluster.mds_options, table=table)
        await cluster.start_mds()
        async with cluster.client() as one:
            session, call = one.session.session, one.session._leader.call
            one.session._leader.call = for_ever
            with trio.move_on_after(20) as patience:
                while session in await live_sessions(cluster):
                    await trio.sleep(0.2)
            one.session._leader.call = call
    assert not patience.cancelled_caught
