"""Watch: polls the cluster, once for all browsers, and keeps the newest state."""

import logging
import math
import os
import shlex
import time
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import DeadlineExceeded, PeerUnreachable, ShoalError, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.base.method import Nothing
from shoalfs.cli.commands import status as statuses
from shoalfs.cli.reports import certificates, jobs, node_limits, ports, space, top
from shoalfs.cli.reports.rates import Sample, between
from shoalfs.cli.ui import budget, view
from shoalfs.cli.ui.trends import History, Point, Tasks
from shoalfs.host import filesystems, joined
from shoalfs.host.connection import ClusterChoice, Operator, Reach
from shoalfs.mds.messages import MDS, MdsStatus
from shoalfs.mds.messages.insight import LIST_CONTENDED, LIST_HOLDUPS
from shoalfs.mds.messages.jobs import LIST_JOBS
from shoalfs.process import filesystem_config

log: Final = logging.getLogger("shoal.ui")

_JOBS_SHOWN: Final = 12
_CERTIFICATES_S: Final = 600.0  # between two checks, which dial every server


class Named(NamedTuple):
    """How `shoal ui` was given its cluster, for the commands that the page advises. ``options`` includes ``state``."""

    state: str | None
    options: tuple[str, ...]

    @classmethod
    def of(cls, cluster: ClusterChoice) -> Named:
        state = cluster.state and os.path.abspath(cluster.state)
        config = cluster.config and os.path.abspath(filesystem_config.split(cluster.config)[0])
        given = (("--state", state), ("--config", config), *(("--mds", node) for node in cluster.mds or ()))
        return cls(state, tuple(word for option, value in given if value for word in (option, value)))


class Watch:
    """Polls the cluster, and keeps its newest state.

    ``state``: JSON. ``status``: the leader's last. While no leader answers, the state stays, with ``trouble``.
    """

    def __init__(self, reach: Reach, operator: Operator, named: Named) -> None:
        self._named = named
        self._reach = reach
        self._operator = operator
        self._history = History()
        self._tasks = Tasks()
        self._sample = Sample({}, ())
        self._certificates = certificates.CertificateReport()
        self._certificates_at = -math.inf
        self._timed_part = 1.0
        self._cluster: view.Row | None = None
        self.status: MdsStatus | None = None
        self.state = b""
        self.word = "connecting"  # its health
        self.is_wanted = trio.Event()
        self.has_state = trio.Event()

    async def run(self) -> None:
        """Poll from the moment that ``is_wanted`` is set, until cancelled."""
        await self.is_wanted.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._operator.leader.learn)
            await self._poll_forever()

    async def _poll_forever(self) -> None:
        trouble, answered_s = "", time.time()  # of an outage before the first poll, the beginning is unknown
        while True:
            timed_part = self._timed_part
            try:
                self._cluster = await self._poll(pauses=timed_part < 1)
                answered_s, trouble = time.time(), ""
            except (ShoalError, UserError) as error:
                if not trouble:
                    log.warning("the cluster does not answer: %s", error)
                is_silence = isinstance(error, PeerUnreachable | DeadlineExceeded)  # their texts are for the log
                silence = f"no leader answers at {', '.join(self._reach.mds)}"
                trouble = silence if is_silence else str(error) or type(error).__name__
                self._history.add(Point(time.time()), {})
            self.word = "no answer" if trouble or self._cluster is None else self._cluster["health"]["word"]
            interval_s = budget.INTERVAL_S_MIN if self.status is None else budget.interval_s(self.status)
            times = {"now_s": time.time(), "answered_s": answered_s, "interval_s": interval_s}
            state = {"trouble": trouble, "cluster": self._cluster, "history": self._history.columns()}
            self.state = view.encode(times | state | self._subject())
            is_first = not self.has_state.is_set()  # rates need a second poll
            self.has_state.set()
            await self._rest(budget.INTERVAL_S_MIN if is_first else interval_s, timed_part)

    def _filesystem(self) -> str:
        """Its name, if the cluster has several."""
        config = self._reach.config
        return self._reach.filesystem or (FIRST if config and filesystems.has_several(config) else "")

    def _subject(self) -> view.Row:
        """What the page is about, and the ``options`` by which commands mean the same."""
        name, config, options = self._filesystem(), self._reach.config, self._named.options
        if not name:
            return {"filesystem": None, "options": shlex.join(options)}
        options += () if "--mds" in options else ("--filesystem", name)
        cluster = joined.name_of(filesystem_config.split(config)[0])
        return {"filesystem": {"name": name, "cluster": cluster}, "options": shlex.join(options)}

    async def _rest(self, interval_s: float, timed_part: float) -> None:
        """Busy metadata nodes time their requests only in the last part of the interval."""
        if timed_part < 1:
            await trio.sleep(interval_s * (1 - timed_part))
            nodes = await top.ask(self._operator, [server for server in self._sample.replies if server.role == MDS])
            self._sample = self._sample._replace(replies={**self._sample.replies, **nodes})
        await trio.sleep(interval_s * timed_part)

    async def _poll(self, *, pauses: bool) -> view.Row:
        status, members, dumps = await statuses.ask_nodes(self._reach, self._operator)
        self.status = status
        servers = await top.servers_of(self._operator, status, self._sample)
        sample = Sample(await top.ask(self._operator, servers, pauses_metadata=pauses), status.sessions)
        load, self._sample = between(self._sample, sample), sample
        rates = [row["requests_per_s"] or 0 for row in load["servers"] if row["role"] == MDS]
        self._timed_part = budget.timed_part(max(rates))
        if trio.current_time() >= self._certificates_at + _CERTIFICATES_S:
            self._certificates_at = trio.current_time()
            self._certificates = await trio.to_thread.run_sync(certificates.check_all, self._reach, status)
        usages = await node_limits.ask(self._operator, status, members)
        nodes = statuses.Nodes(dumps, ports=await ports.ask(self._operator, status, members), usages=usages)
        exact = statuses.report(status, members, {}, nodes, self._certificates, self._filesystem())
        clients = view.clients(status, load["mounts"])
        used_bytes = {pool["id"]: pool["used_bytes"] for pool in exact["pools"]}
        self._history.add(Point.of(round(time.time(), 1), load["servers"], clients), used_bytes)
        for pool in exact["pools"]:
            pool.update(self._history.forecast(pool["id"], pool["capacity_bytes"] - pool["used_bytes"]))
        for row, reply in zip(load["servers"], sample.replies.values(), strict=True):
            row["answers"] = not isinstance(reply, str)
        return view.of_status(status, exact, self._named.state) | {
            "share_percent": self._share_percent(),
            "pools": exact["pools"],
            "parts": space.totals(status),
            "servers": load["servers"],
            "clients": clients,
            "holdups": view.holdups(status, (await self._operator.leader.call(LIST_HOLDUPS, Nothing())).body.items),
            "jobs": await self._jobs(),
            "contended": await self._contended(),
            "tasks": [task._asdict() for task in self._tasks.update(status)],
        }

    def _share_percent(self) -> int:
        config = self._reach.config
        return filesystems.table_of(config, asks=False).percent_of(self._reach.filesystem) if config else 100

    async def _jobs(self) -> list[view.Row]:
        """Fetch the rows of the jobs. They are made in a thread, since the names of users may come over the network."""
        found = (await self._operator.leader.call(LIST_JOBS, Nothing())).body
        return (await trio.to_thread.run_sync(jobs.as_rows, found, abandon_on_cancel=True))[:_JOBS_SHOWN]

    async def _contended(self) -> list[view.Row]:
        found = (await self._operator.leader.call(LIST_CONTENDED, Nothing())).body.items
        return [*map(msgspec.structs.asdict, found)]
