"""States that tests wait for, where a sleep would only make them likely."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from shoalfs.base.limits import CONTENDED_READS_MAX


def wait_until(condition: Callable[[], bool], what: str, timeout_s: float = 30.0) -> None:
    """Return when ``condition`` holds; fail with ``what`` was expected if it does not in time."""
    began_s = asked_s = time.monotonic()
    while not condition():
        now_s = time.monotonic()
        assert now_s < began_s + timeout_s, f"not after {timeout_s:g} s: {what}"
        # A condition that runs a command would take a processor from what it waits for.
        time.sleep(max(0.02, min(3 * (now_s - asked_s), (now_s - began_s) / 5, 1.0)))
        asked_s = time.monotonic()


def waits_for_a_mount(task: int) -> bool:
    """Whether this thread or process waits in the kernel for an answer, or for a page that comes with one."""
    place = ""
    with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
        place = Path(f"/proc/{task}/wchan").read_text()
    return place == "request_wait_answer" or "folio" in place


def sync(path: Path) -> None:
    """Return when the leader has this file, or the names in this directory. Commands that ask it without a session
    (`shoal info`, `shoal fsck`) do not see what a mount has yet to commit, and close(2) need not wait for that."""
    fd = os.open(path, os.O_RDONLY | os.O_NOATIME)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def until_leased(directory: Path) -> None:
    """Read a directory that has just been changed until it is not contended, and then end its sharing as tar does."""
    for _ in range(CONTENDED_READS_MAX + 1):
        directory.stat()
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fstat(fd)
    finally:
        os.close(fd)
