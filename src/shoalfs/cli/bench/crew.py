"""Crew: the ranks of this machine, as processes (`cli/bench/rank.py`)."""

import json
import select
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from shoalfs.base.errors import ShoalError

_TICK_MS: Final = 200


class Crew:
    def __init__(self, processes: list[subprocess.Popen[bytes]]) -> None:
        self._processes = processes

    def ask(self, orders: Iterable[object], on_tick: Callable[[], None]) -> list[Any]:
        """Give each rank its order, and return their answers. Raises ShoalError as soon as one has failed."""
        poller, pending, answers = select.poll(), {}, {}
        for process, order in zip(self._processes, orders, strict=True):
            assert process.stdin is not None
            assert process.stdout is not None
            with suppress(BrokenPipeError):  # its stdout says so, too
                process.stdin.write(json.dumps(order).encode() + b"\n")
                process.stdin.flush()
            pending[process.stdout.fileno()] = process
            poller.register(process.stdout, select.POLLIN)
        while pending:
            for descriptor, _ in poller.poll(_TICK_MS):
                poller.unregister(descriptor)
                process = pending.pop(descriptor)
                answers[process] = _answer_of(process)
            on_tick()
        return [answers[process] for process in self._processes]


def _answer_of(process: subprocess.Popen[bytes]) -> Any:
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        code = process.wait()
        how = f"by signal {-code}" if code < 0 else f"with exit code {code}"
        raise ShoalError(f"process {process.pid} has ended {how}: if memory ran out, lower --processes")
    if isinstance(answer := json.loads(line), str):
        raise ShoalError(answer)
    return answer


@contextmanager
def open_crew(count: int, directory: str) -> Iterator[Crew]:
    """The processes have sessions of their own: on Ctrl-C this one ends them, before it removes their files."""
    command, pipe = [sys.executable, "-P", "-m", "shoalfs.cli.bench.rank"], subprocess.PIPE
    with ExitStack() as stack:
        processes = []
        for _ in range(count):
            processes.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, cwd=directory, start_new_session=True))
            stack.callback(_end, processes[-1])
        yield Crew(processes)


def _end(process: subprocess.Popen[bytes]) -> None:
    with suppress(BrokenPipeError), process:
        process.kill()
