"""Keeps the logs of a test's servers after a failure, when their directory is removed."""

import shutil
import sys
import time
from pathlib import Path

KEPT = Path(__file__).resolve().parents[2] / ".shoal/check/clusters"

_failures: list[float] = []


def note_failure() -> None:
    _failures.append(time.monotonic())


def keep_logs(directory: Path, name: str, since_s: float) -> None:
    """Copy the logs in ``directory`` if an error is under way, or a test has failed after this monotonic time."""
    if sys.exception() is None and not any(failed_s >= since_s for failed_s in _failures):
        return
    for log in directory.glob("*.log"):
        (KEPT / name).mkdir(parents=True, exist_ok=True)
        shutil.copy(log, KEPT / name)
