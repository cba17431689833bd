"""Runs the steps of ./check beside each other, each with a log of its own, and prints the summary."""

import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.harness import kept_logs
from tests.runner.passed import Passed
from tests.runner.results import FAILED, LEFT_OUT, OK, STOPPED, Result, summary
from tests.runner.steps import ONLY_IN_RELEASE, RELEASE, Step, chosen, steps_of

LOGS = kept_logs.RUN
LAST_LOGS = Path(".shoal/check")  # a link
PASSED = Path(".shoal/passed")
# Tests wait about as long as they compute, so two of them fill a core.
WORKERS_MAX = 2 * len(os.sched_getaffinity(0))
_PROGRESS_S = 30.0
_END_S = 60.0  # for fixtures to stop their clusters
_CANNOT_RUN = 75  # EX_TEMPFAIL, by which a script says that the machine lacks something
_NO_TESTS = 5  # of pytest


class Run:
    """One step, started."""

    def __init__(self, step: Step, scratch: Path) -> None:
        self.step, self.log = step, LOGS / f"{step.name}.log"
        self._junit = LOGS / f"{step.name}.xml"
        self._began = time.monotonic()
        self._is_stopped = False
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                self._command(scratch),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=lambda: _set_priority(step),
            )

    def _command(self, scratch: Path) -> list[str]:
        step = self.step
        if step.command:
            return list(step.command)
        command = [sys.executable, "-P", "-m", "pytest", "-q", "-m", step.markers, f"tests/{step.name}"]
        command += [f"--basetemp={scratch / step.name}", f"--junitxml={self._junit}", "-o", "junit_family=xunit1"]
        command += ["-n", str(step.workers), "--dist", "worksteal"] if step.workers > 1 else []
        return [*command, "--timeout", "3600"] if step.yields else command

    def progress(self) -> str:
        percents = re.findall(r"\[ *(\d+)%\]", self.log.read_text(errors="replace"))
        return f"{self.step.name} {percents[-1]} %" if percents else self.step.name

    def stop(self) -> None:
        """Interrupt it as Ctrl-C would, so that it removes what it has made."""
        self._is_stopped = True
        for number in (signal.SIGINT, signal.SIGKILL):
            if self.process.poll() is None:
                os.killpg(self.process.pid, number)
                try:
                    self.process.wait(_END_S)
                except subprocess.TimeoutExpired:
                    continue

    def result(self) -> Result:
        code, step = self.process.returncode, self.step
        result = Result(step.name, FAILED, time.monotonic() - self._began)
        if step.command is None:
            result.read_tests(self._junit)
        else:
            result.notes = re.findall(r"^.*NOT (?:TESTED|RUN): (.*)", self.log.read_text(errors="replace"), re.M)
        if code == 0 or (code == _NO_TESTS and step.markers.startswith(("not (", "release"))):  # other runs have them
            result.outcome = OK
        elif self._is_stopped:
            result.outcome = STOPPED
        elif code == _CANNOT_RUN:
            result.outcome = LEFT_OUT
        return result


def _set_priority(step: Step) -> None:
    """Linux may share the processors out by sessions first, so the session gets the priority, too."""
    if not step.yields and not (step.is_urgent and os.geteuid() == 0):
        return
    niceness = step.niceness if step.yields else -12
    os.nice(niceness)
    group = Path("/proc/self/autogroup")
    for _ in range(20 if group.exists() else 0):
        try:
            group.write_text(str(niceness))
            return
        except BlockingIOError:  # users other than root may do it ten times a second
            time.sleep(0.1)


def _why_no_mounts() -> str:
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
    except OSError as error:
        return f"/dev/fuse: {error.strerror}"
    return "" if os.geteuid() == 0 else "these tests mount, and act as several users: run it as root"


def _may_start(step: Step, running: list[Run]) -> bool:
    busy = [one for one in (step, *(run.step for run in running)) if not one.takes_idle_time]
    if len(busy) > 1 and any(one.is_alone for one in busy):
        return False
    if step.needs_fuse and step.command is None and any(run.step.is_urgent for run in running):
        return False
    beside = sum(run.step.workers for run in running if run.step.yields == step.yields)
    return not beside or beside + step.workers <= (WORKERS_MAX // 2 if step.yields else WORKERS_MAX)


def _run_all(
    waiting: list[Step], results: list[Result], scratch: Path, passed: Passed | None, *, keep_going: bool
) -> None:
    began = reported = time.monotonic()
    running: list[Run] = []

    def say(text: str) -> None:
        print("[{:2}:{:02}] {}".format(*divmod(int(time.monotonic() - began), 60), text), flush=True)

    try:
        while (waiting or running) and (keep_going or all(result.outcome != FAILED for result in results)):
            for step in list(waiting):
                if _may_start(step, running):
                    waiting.remove(step)
                    running.append(Run(step, scratch))
            time.sleep(0.2)
            for run in [run for run in running if run.process.poll() is not None]:
                running.remove(run)
                results.append(result := run.result())
                if passed:
                    passed.add(run.step, result)
                if result.outcome == FAILED:
                    print(run.log.read_text(errors="backslashreplace"))
                say(result.line())
            if time.monotonic() - reported >= _PROGRESS_S and running:
                reported = time.monotonic()
                say("running: " + ", ".join(run.progress() for run in running))
    finally:
        for run in running:
            run.stop()
            results.append(run.result())
        results += [Result(step.name, STOPPED) for step in waiting]


def _begin_logs() -> None:
    kept_logs.remove_old_runs(kept_logs.RUNS)
    LOGS.mkdir(parents=True, exist_ok=True)
    shutil.rmtree(LAST_LOGS, ignore_errors=True)  # it leaves a link alone
    LAST_LOGS.unlink(missing_ok=True)
    LAST_LOGS.symlink_to(os.path.relpath(LOGS, LAST_LOGS.parent))
    os.environ.setdefault("PYTHONHASHSEED", str(random.getrandbits(32)))  # as Python would, but a failure can name it


def _tell_failures(failed: list[str], scratch: Path) -> None:
    """A step may fail without a test that does, so each gets a line, too."""
    for name in failed:
        kept_logs.keep_report(name, kept_logs.repeating(["./check", name]), f"the tests' files are in {scratch}")
    print(*(f"repeat: {line}" for line in kept_logs.repeat_lines()), sep="\n", file=sys.stderr)
    print(f"check: failed: {' '.join(failed)}: logs are kept in {LOGS}, the tests' files in {scratch}", file=sys.stderr)


def main(arguments: list[str]) -> int:
    try:
        steps = chosen([word for word in arguments if word != "--keep-going"])
    except KeyError as error:
        known = " ".join(step.name for step in (*steps_of("all"), *ONLY_IN_RELEASE))
        print(f"check: unknown step: {error.args[0]}: give all, rest, release, or some of: {known}", file=sys.stderr)
        return 2
    results = []
    if why := _why_no_mounts():
        outcome = FAILED if os.environ.get("CI") else LEFT_OUT  # CI that has mounted nothing proves nothing
        results = [Result(step.name, outcome, notes=[why]) for step in steps if step.needs_fuse]
        steps = [step for step in steps if not step.needs_fuse]
    if passed := Passed(Path.cwd(), PASSED) if RELEASE.name in arguments else None:
        results += filter(None, map(passed.result, steps))
        steps = [step for step in steps if not passed.result(step)]
    _begin_logs()
    scratch = Path(tempfile.mkdtemp(prefix="check-"))
    began = time.monotonic()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts background jobs with it ignored
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        _run_all(steps, results, scratch, passed, keep_going="--keep-going" in arguments or RELEASE.name in arguments)
    except KeyboardInterrupt:
        print(f"check: interrupted: logs are kept in {LOGS}", file=sys.stderr)
        return 130
    finally:
        failed = [result.name for result in results if result.outcome == FAILED]
        if not failed:
            subprocess.run(["chmod", "-R", "u+rwX", scratch], check=True)  # tests leave directories that refuse
            shutil.rmtree(scratch)
    print(*summary(results, time.monotonic() - began), sep="\n", flush=True)
    if failed:
        _tell_failures(failed, scratch)
    else:
        (LOGS / kept_logs.PASSED).touch()
    return 1 if failed else 0


sys.exit(main(sys.argv[1:]))
