"""How a row is measured: its processes are started, begin together, and are timed."""

import json
import math
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from bench.peers import rank
from bench.peers.hosts import Clock, Failed, Host, drop_kernel_caches, read_clocks
from bench.peers.rows import Row
from bench.peers.systems import System, make_directory

USER = 60_076  # an ordinary one
# For outside programs. Their usage reports are off, and stdout is for the answers of a rank.
OUTSIDE = (
    f"PYTHONPATH={Path(__file__).parents[2] / 'src'}",
    "DFTRACER_ENABLE=0",  # DLIO's tracer has no build for this Python
    "DO_NOT_TRACK=1",
    "HF_HUB_DISABLE_TELEMETRY=1",
    "LMCACHE_TRACK_USAGE=false",
    "LMCACHE_LOG_LEVEL=ERROR",
    "VLLM_NO_USAGE_STATS=1",
    "VLLM_CONFIGURE_LOGGING=0",
    "USER=bench",
)
# In the other tables links or the leader are the limit, whatever the servers have in memory.
FROM_DISKS = ("reads", "latency", "checkpoints", "gpu", "formats", "node", "node_cache", "models", "mlperf")
Process = subprocess.Popen[bytes]


class Hung(Failed):
    """The row took too long, and its mounts were killed."""


class Result(NamedTuple):
    """One measurement of a row: the amount of work, its time, and the processor time for each unit of work.

    ``us`` has "cpu" and perhaps "python" for each process; "leader" is the busiest metadata node.
    """

    amount: float
    seconds: float
    us: dict[str, dict[str, float]]


def measure(system: System, key: str, row: Row, seconds: float, directory: str, timeout_s: float) -> Result:
    """Run one row in ``directory`` of the mounts, and kill it after ``timeout_s``. Raises Failed or OSError."""
    began_s, watchdog = time.monotonic(), threading.Timer(timeout_s, system.kill_clients)
    watchdog.start()
    try:
        return _measure(system, key, row, seconds, directory)
    finally:
        watchdog.cancel()
        watchdog.join()
        if time.monotonic() - began_s >= timeout_s:
            raise Hung(f"it has not ended within {timeout_s:.0f} s")


def _measure(system: System, key: str, row: Row, seconds: float, directory: str) -> Result:
    clients = system.clients_for(row.setup)[: row.mounts]
    system.change_to(row.setup)
    if not (system.point / directory).exists():
        make_directory(system.point / directory)
        system.configure(system.point / directory, row.setup)
        _warm_up(system.point / directory / "first")
    if row.is_cold:
        system.remount([host for host in clients if system.seen[host].intersection(row.needs)])
    for host in clients:
        system.seen[host].update([key, *row.needs])
    os.sync()  # a row does not pay for the writes of the one before it
    with _started(system, row, clients, seconds, directory) as ranks, ExitStack() as limits:
        _hear(ranks)
        for host in dict.fromkeys(clients + system.servers) if row.memory_mib else ():
            limits.enter_context(host.memory_limited(row.memory_mib << 20))
        if row.is_cold and row.table in FROM_DISKS:
            drop_kernel_caches()
        before = read_clocks(system.hosts)
        _say(ranks, "go")
        starts, ends, amounts = zip(*_hear(ranks), strict=True)
        after = read_clocks(system.hosts)
        _say(ranks, amounts)
        _hear(ranks)
    return Result(sum(amounts), max(ends) - min(starts), _us(before, after, 1 if row.is_reported else sum(amounts)))


def _warm_up(path: Path) -> None:
    """The first chunk costs more: a mount connects to its servers, and MooseFS's master fills a table."""
    with open(path, "wb", buffering=0) as file:
        file.write(bytes(1 << 20))
        os.fsync(file)


def _us(before: dict[Clock, float], after: dict[Clock, float], amount: float) -> dict[str, dict[str, float]]:
    us: dict[str, dict[str, float]] = {}
    nodes = []
    for clock, ran_s in sorted(after.items()):
        times, spent_us = us.setdefault(clock.process, {}), (ran_s - before.get(clock, 0.0)) * 1e6 / amount
        times[clock.kind] = times.get(clock.kind, 0.0) + spent_us
        nodes += [spent_us] * (clock.process in ("mds", "mfsmaster", "ceph-mds") and clock.kind == "cpu")
    return us | ({"leader": {"cpu": max(nodes)}} if nodes else {})


@contextmanager
def _started(system: System, row: Row, clients: list[Host], seconds: float, directory: str) -> Iterator[list[Process]]:
    other = system.point_on(system.clients_for(row.setup)[-1]) / directory
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with ExitStack() as stack:
        python = [system.python]
        if row.is_outside:
            os.chown(home := stack.enter_context(TemporaryDirectory()), USER, USER)
            python = [*OUTSIDE, f"HOME={home}", system.outside_python]
        ranks, ring = [], [os.pipe() for _ in range(row.ranks)]  # for their barriers
        for number in range(row.ranks):
            host = clients[number % len(clients)]
            ends = ring[number - 1][0], ring[number][1]
            variables = [f"OTHER={other}", f"RING={ends[0]} {ends[1]}"]
            command = [*host.prefix, *variables, *python, "-P", rank.__file__, str(0 if row.is_direct else USER)]
            process = subprocess.Popen(command, cwd=system.point_on(host) / directory, pass_fds=ends, **pipes)
            ranks.append(stack.enter_context(process))
            for end in ends:
                os.close(end)
            stack.callback(ranks[-1].kill)
            _say(
                ranks[-1:], [row.program.__name__, [number, row.ranks, seconds * row.limit or math.inf], row.arguments]
            )
        yield ranks


def _say(ranks: list[Process], order: object) -> None:
    for process in ranks:
        process.stdin.write(f"{json.dumps(order)}\n".encode())


def _hear(ranks: list[Process]) -> list[list]:
    lines = [process.stdout.readline() for process in ranks]
    if not all(lines):
        raise Failed("the program has failed: see its message above")
    return [*map(json.loads, lines)]
