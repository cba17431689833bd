"""One member's part in a run: all members do each step together, and each learns what all have measured."""

import errno
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import msgspec

from shoalfs.cli.bench import plan
from shoalfs.cli.bench.crew import Crew, open_crew
from shoalfs.cli.bench.meeting import Meeting, host_of
from shoalfs.cli.bench.plan import Settings, Step
from shoalfs.cli.bench.report import Measured, Outcome
from shoalfs.cli.bench.setup import Machine, this_machine
from shoalfs.host import mount_attributes as attributes
from shoalfs.process.progress import progress, say

_LOCATED_MAX: Final = 1_000  # files of a member whose servers are asked for
_UNLIMITED_S: Final = 1e9


class _Bar:
    """Shows progress: a bar at a terminal, and else a line for each measured step. Only the chair shows either."""

    def __init__(self, *, is_shown: bool) -> None:
        self._is_shown = is_shown
        self._bars = progress()
        self._task = self._bars.add_task("waiting for the other machines", total=None)
        self._done = self._seconds = self._began_s = 0.0

    @contextmanager
    def shown(self) -> Iterator[None]:
        if self._is_shown and sys.stderr.isatty():
            self._bars.start()
        try:
            yield
        finally:
            if self._bars.live.is_started:
                self._bars.stop()

    def begin(self, step: Step, number: int, count: int, seconds: float) -> None:
        self._done, self._seconds, self._began_s = number, seconds, time.monotonic()
        self._bars.update(self._task, description=f"{step.title:44}", total=count, completed=number)
        if self._is_shown and step.unit and not sys.stderr.isatty():
            say(f"{100 * number // count:3} %  {step.title}")

    def tick(self) -> None:
        if self._seconds:
            self._bars.update(
                self._task, completed=self._done + min(1, (time.monotonic() - self._began_s) / self._seconds)
            )


def run(meeting: Meeting, own: Settings, *, is_shoal: bool) -> Outcome:
    """The chair's settings hold for all. Raises ShoalError, UserError, OSError."""
    bar = _Bar(is_shown=meeting.is_chair)
    with bar.shown():
        offered = meeting.share(own if meeting.is_chair else None, Settings | None)  # type: ignore[arg-type]
        settings = next(filter(None, offered.values()))
        if not meeting.is_chair:
            say(f"{len(meeting.members)} commands have met: the one on {host_of(meeting.chair)} prints the result")
        hosts = [*map(host_of, meeting.members)]
        machines = [*meeting.share(this_machine(), Machine).values()]
        steps = plan.steps(settings, hosts)
        meeting.wait_s += settings.seconds * max(step.limit for step in steps)  # one may finish at once
        with open_crew(settings.processes, meeting.data) as crew:
            member = _Member(meeting, crew, settings, bar, is_shoal=is_shoal)
            measured = []
            for number, step in enumerate(steps):
                bar.begin(step, number, len(steps), settings.seconds)
                measured.append((step, member.do(step)))
    return Outcome(settings, hosts, machines, [(step, by_member) for step, by_member in measured if step.unit])


class _Member:
    def __init__(self, meeting: Meeting, crew: Crew, settings: Settings, bar: _Bar, *, is_shoal: bool) -> None:
        self._meeting = meeting
        self._crew = crew
        self._seconds = settings.seconds
        self._tick = bar.tick
        self._is_shoal = is_shoal
        first = settings.processes * meeting.members.index(meeting.me)
        self._ranks = range(first, first + settings.processes)
        self._total = settings.processes * len(meeting.members)
        self._so_far: dict[str, Sequence[float]] = {}

    def do(self, step: Step) -> list[Measured]:
        limit_s, name = self._seconds * step.limit or _UNLIMITED_S, step.workload.__name__
        orders = ([name, [me, self._total, limit_s], step.arguments(self._so_far, me)] for me in self._ranks)
        self._crew.ask(orders, self._tick)
        before = self._attribute("", attributes.FETCHED, int) if step.reads else None
        self._meeting.share(True, bool, self._tick)
        starts, ends, amounts = zip(*self._crew.ask(["go"] * len(self._ranks), self._tick), strict=True)
        after = None if before is None else self._attribute("", attributes.FETCHED, int)
        fetched_bytes = None if before is None or after is None else max(0, after - before)
        found = self._share(Measured(amounts, max(ends) - min(starts), fetched_bytes))
        self._so_far[step.name] = [amount for one in found for amount in one.amounts]
        self._crew.ask([self._so_far[step.name]] * len(self._ranks), self._tick)
        if step.written is None:
            return found
        paths = [path for me in self._ranks for path in step.written(self._so_far, me)]
        located = self._meeting.share(self._locate(paths), dict[str, float], self._tick).values()
        return [msgspec.structs.replace(one, stored=stored) for one, stored in zip(found, located, strict=True)]

    def _share(self, measured: Measured) -> list[Measured]:
        return [*self._meeting.share(measured, Measured, self._tick).values()]

    def _locate(self, paths: Sequence[str]) -> dict[str, float]:
        """The bytes of these files by server, estimated from an even sample."""
        sample, stored = paths[:: len(paths) // _LOCATED_MAX + 1], Counter[str]()
        for path in sample:
            stored.update(self._attribute(path, attributes.SERVERS, dict[str, int]))
            self._tick()
        return {server: size_bytes * len(paths) / len(sample) for server, size_bytes in stored.items()}

    def _attribute[T](self, path: str, name: bytes, kind: type[T]) -> T | None:
        """Read one of the mount's attributes. Returns None on another filesystem."""
        try:
            return attributes.read(os.path.join(self._meeting.data, path), name, kind) if self._is_shoal else None
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
            return None
