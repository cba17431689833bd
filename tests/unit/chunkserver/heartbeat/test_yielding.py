"""Repairs yield to the clients of a chunkserver, and go on."""

import pytest
import trio

from chunkserver_support import content
from harness.in_process.one_chunkserver import running
from shoalfs.base.limits import COPIES_AT_ONCE_MAX, KIB, MIB
from shoalfs.chunkserver.heartbeat import replicator
from shoalfs.chunkserver.target.target import JobTraffic
from shoalfs.mds import messages as m
from shoalfs.transport.rpc.service import Service


@pytest.mark.long
@pytest.mark.parametrize(
    ("puts", "waiting", "chunk_bytes", "at_once"),
    [
        (1, 1, 4 * MIB, 2 * COPIES_AT_ONCE_MAX),
        (8, 0, 4 * MIB, 2),
        (8, 1, 4 * MIB, 1),
        (8, 1, 100 * KIB, 2 * COPIES_AT_ONCE_MAX),
    ],
)
async def test_copies_grow_with_disks_and_yield_to_clients(tmp_path, monkeypatch, puts, waiting, chunk_bytes, at_once):
    under_way, counts = set(), []

    async def carry_out(target, orders, client):
        (order,) = orders
        under_way.add(order.chunk)
        counts.append(len(under_way))
        await trio.sleep(0.02)
        under_way.remove(order.chunk)
        return [order.chunk], []

    monkeypatch.setattr(Service, "waiting_peers", lambda _: waiting)
    monkeypatch.setattr(replicator, "carry_out", carry_out)
    monkeypatch.setattr("shoalfs.chunkserver.target.target._BUSY_WITHIN_S", 600)
    async with running(tmp_path) as cluster:
        for chunk in range(100, 100 + puts):
            await cluster.put(1, chunk, content(chunk, 100))
        for target in (1, 2):
            cluster.mds.copy[target] = tuple(m.CopyOrder(n, chunk_bytes, bytes(16), ()) for n in range(target, 13, 2))
        while len(counts) < 12:
            await cluster.mds.wait_beats(1)
    assert max(counts) == at_once


async def test_traffic_ends_when_clients_pause(autojump_clock):
    jobs = JobTraffic()
    jobs.note(1_000)
    assert jobs.is_busy
    await trio.sleep(3)
    jobs.note()
    assert not jobs.is_busy
