"""What a run of ./check or of pytest leaves behind if it fails: logs, reports, and the lines that repeat its failures.

Each run has a directory of its own, and writes there at once. So neither a kill nor the next run loses anything.
"""

import os
import shlex
import shutil
import sys
import time
import traceback
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

RUNS = Path(__file__).absolute().parents[2] / ".shoal/runs"
KEPT_DAYS = 30
BEGAN_HERE = "CHECK_LOGS" not in os.environ  # otherwise this process is part of another's run
RUN = Path(os.environ.setdefault("CHECK_LOGS", str(RUNS / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")))
PASSED = "passed"  # the file that a run of ./check without a failure leaves in its directory

_CHOICES = ("SHOAL_SIM_", "SHOAL_TEST_", "SHOAL_FUZZ_", "PYTHONHASHSEED")
_AT_START = dict(os.environ)
_failures: list[float] = []


def remove_old_runs(runs: Path) -> None:
    """Those that have passed, and after KEPT_DAYS all others."""
    for run in runs.glob("*"):
        with suppress(FileNotFoundError):  # another run has removed it
            if (run / PASSED).exists() or run.stat().st_mtime < time.time() - KEPT_DAYS * 86_400:
                shutil.rmtree(run, ignore_errors=True)


def repeating(command: Sequence[str]) -> str:
    """A line for the shell that runs the command with the seeds and choices of this run."""
    chosen = {name: value for name, value in (_AT_START | os.environ).items() if name.startswith(_CHOICES)}
    return " ".join([*(f"{name}={shlex.quote(value)}" for name, value in sorted(chosen.items())), shlex.join(command)])


def keep_report(name: str, repeat: str, report: str) -> None:
    """``name``: of what has failed."""
    try:
        RUN.mkdir(parents=True, exist_ok=True)
        for file, text in (("repeat", repeat), ("failures.log", f"===== {name}\nrepeat: {repeat}\n{report}\n")):
            with open(RUN / file, "a", errors="backslashreplace") as kept:
                kept.write(f"{text}\n")
    except OSError as error:  # as in a guest, or after root's run; it must not hide the failure itself
        print(f"the report of {name} is not kept: {error}", file=sys.stderr)


def keep_failed_seed(seed: int) -> None:
    """For a long run that has the option --seeds, while it handles the error."""
    repeat = repeating([*sys.orig_argv, "--seeds", str(seed)])
    keep_report(f"seed {seed}", repeat, report := traceback.format_exc())
    print(f"{report}seed {seed} has failed: logs are kept in {RUN}\nrepeat: {repeat}", flush=True)


def repeat_lines() -> list[str]:
    """Of all failures in this run so far."""
    return [*dict.fromkeys((RUN / "repeat").read_text().splitlines())] if (RUN / "repeat").exists() else []


def note_failure() -> None:
    _failures.append(time.monotonic())


def keep_logs(directory: Path, name: str, since_s: float) -> None:
    """Copy the logs in ``directory`` if an error is under way, or a test has failed after this monotonic time."""
    if sys.exception() is None and not any(failed_s >= since_s for failed_s in _failures):
        return
    for log in directory.glob("*.log"):
        (RUN / "clusters" / name).mkdir(parents=True, exist_ok=True)
        shutil.copy(log, RUN / "clusters" / name)
