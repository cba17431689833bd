"""The process that checks the metadata, plans repairs or looks for paths, beside the service.

:mod:`shoalfs.mds.check.worker_pool` starts it with the store's directory and one for scratch files, which has an undo
log. It ends with its standard input. It reads the store as it was when that log began, while the service goes on
changing it. It works only on request, for INSPECTION_STEP_MS at a time, and answers with a page, which may be empty.

On both pipes: the length in 4 bytes, big-endian, then a message. The first request is a :class:`Task`, each further one
is empty. An answer is one byte, then a page in msgpack (``P``; ``L``: the last one), or a line that says why there will
be none (``E``). The first answer, an empty page, means that the store is open.
"""

import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, BinaryIO, Final

import msgspec

from shoalfs.base.errors import BadMessage, StorageFailed
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import CONTROL_BYTES_MAX
from shoalfs.base.method import Message
from shoalfs.mds.check import find_paths, namespace, repair_planner
from shoalfs.mds.check.earlier_state import EarlierState, read_earlier
from shoalfs.mds.messages import Finding, FoundPaths, NamespaceChecked, PlanRepair, RepairPlans
from shoalfs.process import large_files

INSPECTION_STEP_MS: Final = 500  # it answers after this time, with an empty page if it has no result yet

LENGTH_BYTES: Final = 4
PAGE: Final = b"P"
LAST: Final = b"L"
ERROR: Final = b"E"
_NICENESS: Final = 5  # the service comes first

Page = NamespaceChecked | RepairPlans | FoundPaths


class Task(Message, frozen=True):
    """What the process is to do: plan the repairs of ``findings``, find the paths of ``inos``, or else check all."""

    findings: tuple[Finding, ...] | None = None
    inos: tuple[InodeId, ...] | None = None


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(LENGTH_BYTES, "big") + message


def main() -> None:
    store, scratch = sys.argv[1:]
    os.nice(_NICENESS)
    request = _read(sys.stdin.buffer)
    if request is None:
        return
    try:
        with read_earlier(store, Path(scratch)) as state:
            pages, nothing = _begin(state, msgspec.msgpack.decode(request, type=Task), scratch)
            turns = _Turns(state, nothing)
            state.pause = turns.answer_if_late
            page = nothing
            while not page.done:
                turns.answer(page)
                page = _step(pages) or nothing
            _write(sys.stdout.buffer, LAST + msgspec.msgpack.encode(page))
    except BrokenPipeError, EOFError:
        return  # the service has ended
    except (BadMessage, StorageFailed, OSError) as error:
        _write(sys.stdout.buffer, ERROR + str(error).encode())


class _Turns:
    """Answers requests. No state of the store is open between an answer and the next request."""

    def __init__(self, state: EarlierState, nothing: Page) -> None:
        self._state = state
        self._nothing = nothing
        self._resumed_s = 0.0

    def answer(self, page: Page) -> None:
        """Send a page, and wait for the next request. Raises EOFError if none will come."""
        self._state.suspend()
        while True:
            _write(sys.stdout.buffer, PAGE + msgspec.msgpack.encode(page))
            if _read(sys.stdin.buffer) is None:
                raise EOFError
            if self._state.resume(INSPECTION_STEP_MS / 1000):
                break
            page = self._nothing
        self._resumed_s = time.monotonic()

    def answer_if_late(self) -> None:
        if time.monotonic() - self._resumed_s >= INSPECTION_STEP_MS / 1000:
            self.answer(self._nothing)


def _begin(txn: EarlierState, task: Task, scratch: str) -> tuple[Iterator[Page | None], Page]:
    """The work, and the empty page that says that it goes on."""
    if task.findings is not None:
        return repair_planner.plan(txn, PlanRepair(task.findings)), RepairPlans((), False)
    if task.inos is not None:
        return find_paths.find(txn, task.inos), FoundPaths((), False)
    return namespace.check(txn, lambda: _scratch_file(scratch, txn)), NamespaceChecked(False, 0, (), ())


@contextmanager
def _scratch_file(directory: str, state: EarlierState) -> Iterator[IO[bytes]]:
    with tempfile.TemporaryFile(dir=directory) as file:
        yield file
        file.flush()
        large_files.shrink(file.fileno(), state.pause)


def _step(pages: Iterator[Page | None]) -> Page | None:
    """The next page, or None if it takes longer than INSPECTION_STEP_MS."""
    end = time.monotonic() + INSPECTION_STEP_MS / 1000
    for page in pages:
        if page is not None or time.monotonic() >= end:
            return page
    raise AssertionError("the last page says that it is the last")


def _read(file: BinaryIO) -> bytes | None:
    """The next request; None at the end of the input."""
    length = file.read(LENGTH_BYTES)
    if len(length) < LENGTH_BYTES:
        return None
    size_bytes = int.from_bytes(length, "big")
    assert size_bytes <= 2 * CONTROL_BYTES_MAX, size_bytes
    return file.read(size_bytes)


def _write(file: BinaryIO, message: bytes) -> None:
    file.write(framed(message))
    file.flush()


if __name__ == "__main__":
    main()
