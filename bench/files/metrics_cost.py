"""What metrics cost: processor time of a small call and of a FUSE request, with and without them, and of a scrape.

Short runs with and without alternate, and the figures are medians. Needs the right to mount.

    python -m bench metrics_cost
"""

import os
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median

import trio

from harness.cluster import Cluster
from harness.daemons.scraping import get, own_host
from harness.in_process.echo_server import ECHO, Number, Place
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.transport.carriers.addresses import Carriers

ROUNDS = 40
TIMES = 200


def report(what, took_s):
    off, on = took_s
    more = median(b - a for a, b in zip(off, on, strict=True))
    print(f"{what}: {median(off) * 1e6:.1f} us without metrics, {more * 1e6:+.1f} us with them")


async def calls(folder):
    took_s = [], []
    async with trio.open_nursery() as nursery:
        place = Place(Carriers.standard(), f"unix:{folder}/socket", nursery)
        server = await place.start()
        async with place.network() as network:
            for is_on in (False, True) * ROUNDS:
                REGISTRY.is_timing, began_s = is_on, time.process_time()
                for _ in range(TIMES):
                    await network.call(server.address, ECHO, Number(1))
                took_s[is_on].append((time.process_time() - began_s) / TIMES)
        nursery.cancel_scope.cancel()
    report("small call, both sides", took_s)


def cost_s(record, work, times):
    """Processor time of that process's event loop for one ``work``."""
    counters = Path(f"/proc/{record.process.pid}/schedstat")
    began_ns = int(counters.read_text().split()[0])
    for _ in range(times):
        work()
    return (int(counters.read_text().split()[0]) - began_ns) / 1e9 / times


def mounts():
    with Cluster() as off, Cluster("--metrics", f"{own_host()}:19740") as on:
        off.up()
        on.up()
        took_s = [], []
        for cluster in (off, on) * ROUNDS:
            with open(cluster.point / "file", "wb") as file:
                write = partial(os.write, file.fileno(), bytes(4096))
                took_s[cluster is on].append(cost_s(cluster.records()[-2], write, TIMES))
        report("write of 4 KiB, in the mount", took_s)
        for port, record in enumerate(on.records()[:-1], 19740):
            scrape = partial(get, f"{own_host()}:{port}", "/metrics", "application/openmetrics-text")
            print(f"scrape of {record.name}: {cost_s(record, scrape, 10) * 1000:.1f} ms")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        trio.run(calls, folder)
    mounts()
