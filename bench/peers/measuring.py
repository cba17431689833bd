"""How a row is measured: its processes are started, begin together, and are timed."""

import json
import math
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.peers import programs
from bench.peers.hosts import Clock, Failed, Host, drop_kernel_caches, read_clocks
from bench.peers.rows import Row
from bench.peers.sampling import sampling
from bench.peers.systems import System

Process = subprocess.Popen[bytes]


class Result(NamedTuple):
    """``us``: by process, "cpu", "python" and perhaps "lock" for each unit; "leader" is the busiest metadata node.
    ``profile``: see :func:`sampling`. ``server_mib``: what the link of each server has carried."""

    amount: float
    seconds: float
    us: dict[str, dict[str, float]]
    profile: dict[str, float]
    server_mib: list[float]
    p99_ms: float | None


def measure(system: System, row: Row, seconds: float, samples: Path | None = None, directory: str = "") -> Result:
    """``directory``: where in the mount it runs."""
    hosts = _hosts_of(system, row)
    others = [system.clients_for(row.setup)[1]] * row.beside.ranks if row.beside else []
    if row.is_cold:
        system.remount(set(hosts + others))
    os.sync()  # a row does not pay for the writes of the one before it
    with ExitStack() as stack:
        ranks = stack.enter_context(_started(system, row, hosts, seconds, directory))
        beside = stack.enter_context(_started(system, row.beside, others, seconds, directory)) if row.beside else []
        _hear(ranks + beside, row)
        # With a cluster that is spread, links or the leader are the limit, whatever the servers have in memory.
        if row.is_cold and not row.setup.is_spread:
            drop_kernel_caches()
        profile = stack.enter_context(sampling(system.hosts, [rank.pid for rank in ranks], samples)) if samples else {}
        carried, before = system.carried_bytes(), read_clocks(system.hosts)
        _say(ranks + beside, "go")
        starts, ends, amounts = zip(*_hear(ranks, row), strict=True)
        server_mib = [round((now - then) / 2**20, 1) for then, now in zip(carried, system.carried_bytes(), strict=True)]
        after = read_clocks(system.hosts)
        meanwhile = _hear(beside, row)
        _finish(ranks, amounts, row)
        _finish(beside, [amount for _, _, amount in meanwhile], row)
    p99_ms = None
    if row.shows == "p99":  # of the calls that began while the other mount was at work
        end_s = max((end_s for _, end_s, _ in meanwhile), default=math.inf)
        took = sorted(took_s for began_s, took_s in amounts[0] if began_s < end_s)
        amounts, p99_ms = [len(took)], 1000 * took[len(took) * 99 // 100]
    return Result(sum(amounts), max(ends) - min(starts), _us(before, after, sum(amounts)), profile, server_mib, p99_ms)


def _hosts_of(system: System, row: Row) -> list[Host]:
    """Data sets are written and read by one mount, unless the row is about several."""
    is_on_all = row.table == "layouts" or not (row.needs or row.program.__name__ == "write_files")
    clients = system.clients_for(row.setup)[: None if is_on_all else 1]
    return [clients[number % len(clients)] for number in range(row.ranks)]


def _us(before: dict[Clock, float], after: dict[Clock, float], amount: float) -> dict[str, dict[str, float]]:
    us: dict[str, dict[str, float]] = {}
    nodes = []
    for clock, ran_s in sorted(after.items()):
        times, spent_us = us.setdefault(clock.process, {}), (ran_s - before.get(clock, 0.0)) * 1e6 / amount
        times[clock.kind] = times.get(clock.kind, 0.0) + spent_us
        nodes += [spent_us] * ((clock.process, clock.kind) == ("mds", "cpu"))
    return us | ({"leader": {"cpu": max(nodes)}} if len(nodes) > 1 else {})


@contextmanager
def _started(system: System, row: Row, hosts: list[Host], seconds: float, directory: str) -> Iterator[list[Process]]:
    user = row.user if directory else 0
    with ExitStack() as stack:
        ranks = []
        for number, host in enumerate(hosts):
            command = [*host.prefix, system.python, "-P", programs.__file__, str(user)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            ranks.append(stack.enter_context(subprocess.Popen(command, cwd=host.disk / directory, **pipes)))
            stack.callback(ranks[-1].kill)
            _say(
                ranks[-1:], [row.program.__name__, [number, row.ranks, seconds * row.limit or math.inf], row.arguments]
            )
        yield ranks


def _say(ranks: list[Process], order: object) -> None:
    for rank in ranks:
        rank.stdin.write(f"{json.dumps(order)}\n".encode())


def _hear(ranks: list[Process], row: Row) -> list[list]:
    lines = [rank.stdout.readline() for rank in ranks]
    if not all(lines):
        raise Failed(f"{row.title}: the program has failed: see above")
    return [*map(json.loads, lines)]


def _finish(ranks: list[Process], amounts: object, row: Row) -> None:
    _say(ranks, amounts)
    _hear(ranks, row)
