"""What all tiers share: the random choices of hypothesis, and trio's order of tasks, are always the same ones.

A run says whether this commit is good, so it must not depend on luck, and a failure must be repeatable. With
SHOAL_TEST_RANDOM=1 each run draws a SHOAL_TEST_SEED, and tries other examples. How long an example takes is no finding
anywhere.
"""

import fcntl
import fnmatch
import gc
import os
import random
import shutil
import sys
from pathlib import Path

import pytest
import trio
from hypothesis import HealthCheck, settings

from harness import kept_logs
from harness.steady_clock import run_steadily

IN_ONE_PROCESS = {Path(__file__).with_name(tier) for tier in ("unit", "property")}
# Tests in these folders of `unit` start a cluster for each case.
WITH_CLUSTERS = {
    Path(__file__).with_name("unit") / folder
    for folder in ("client", "fs/data", "fs/handover", "fs/meta", "fs/pending", "fs/vfs", "s3/operations", "tiers")
}
NOT_QUICK = ("long", "release")
IS_RANDOM = bool(os.environ.get("SHOAL_TEST_RANDOM"))
SEED = os.environ.setdefault("SHOAL_TEST_SEED", str(random.getrandbits(32))) if IS_RANDOM else ""  # workers inherit it
IS_WORKER = "PYTEST_XDIST_WORKER" in os.environ

settings.register_profile(
    "untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=not IS_RANDOM, print_blob=True
)
settings.load_profile("untimed")
gc.set_threshold(10_000)  # most objects of a test live for a moment


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if SEED and config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = SEED


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """All workers collect all modules. One rewrites a module's assertions, and the others then find it in the cache."""
    if not IS_WORKER or not isinstance(collector, pytest.Module):
        return (yield)
    with open(collector.path, "rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """The cases of a test that its mark `in_ci` does not name count as `release`."""
    cases = yield
    if isinstance(cases, list) and cases and (mark := cases[0].get_closest_marker("in_ci")):
        ids = {case: case.callspec.id for case in cases if not case.get_closest_marker("release")}
        for pattern in mark.args:
            if not fnmatch.filter(ids.values(), pattern):
                pytest.fail(f"{cases[0].originalname}: in_ci({pattern!r}) names none of {[*ids.values()]}", False)
        for case, name in ids.items():
            if not any(fnmatch.fnmatch(name, pattern) for pattern in mark.args):
                case.add_marker(pytest.mark.release)
    return cases


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Where each case starts a cluster, `./check` runs only the first one of a test. The others count as `long`."""
    begun = set()
    for item in items:
        if not WITH_CLUSTERS.isdisjoint(item.path.parents) and not any(map(item.get_closest_marker, NOT_QUICK)):
            if (test := item.nodeid.partition("[")[0]) in begun:
                item.add_marker(pytest.mark.long)
            begun.add(test)


def pytest_collection_finish():
    """Each full garbage collection would go through all tests and modules again, and stall the test that runs."""
    gc.collect()
    gc.freeze()
    os.environ.pop("PYTHONHASHSEED", None)  # servers that all had ours would agree on the order of their sets


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Where all services are in the test's process, it gets a steady clock unless it asks for another."""
    if IN_ONE_PROCESS.isdisjoint(item.path.parents):
        return
    steady = pytest.mark.trio(run=run_steadily).mark  # pytest-trio has set its own, and takes no second one
    item.own_markers = [steady if mark.name == "trio" else mark for mark in item.own_markers]
    random.seed(SEED + item.nodeid)
    trio._core._run._r.seed(SEED + item.nodeid)  # as pytest-trio lets hypothesis do


@pytest.fixture(scope="session", autouse=True)
def own_cache_directory(tmp_path_factory):
    """Commands leave nothing in the user's own."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Ctrl-C leaves a nursery inside a group, which pytest would take for a failure, and go on."""
    try:
        return (yield)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        kept_logs.note_failure()
    if clusters := sys.modules.get("harness.cluster"):
        clusters.attach_logs(report)
    return report


def pytest_runtest_logreport(report):
    """pytest prints failures at its end, which a run that hangs or is killed does not reach."""
    if report.failed and not IS_WORKER:
        parts = [report.longreprtext, *(f"----- {title}\n{text}" for title, text in report.sections)]
        kept_logs.keep_report(report.nodeid, _repeating(report), "\n".join(parts))


pytest_collectreport = pytest_runtest_logreport


def pytest_terminal_summary(terminalreporter, exitstatus):
    reports = [*terminalreporter.getreports("failed"), *terminalreporter.getreports("error")]
    for line in dict.fromkeys(map(_repeating, reports)):
        terminalreporter.write_line(f"repeat: {line}")
    if exitstatus == pytest.ExitCode.OK and kept_logs.BEGAN_HERE:
        shutil.rmtree(kept_logs.RUN, ignore_errors=True)  # logs from errors that tests have expected
    elif reports and kept_logs.RUN.exists():
        terminalreporter.write_line(f"logs are kept in {kept_logs.RUN}")


def _repeating(report) -> str:
    return kept_logs.repeating([".venv/bin/pytest", report.nodeid])
