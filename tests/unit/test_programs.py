"""Benchmarks and long runs are not run by the checks, so nothing else notices when one can no longer be started."""

import os
import subprocess
import sys

import pytest

from harness.programs import ROOT, programs_in


def python(*arguments):
    environment = os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True)


@pytest.mark.release
def test_every_program_can_be_imported():
    programs = programs_in(ROOT / "bench") | programs_in(ROOT / "tests/long_runs")
    modules = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in programs.values()]
    done = python("-c", f"import {', '.join(modules)}")
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_programs_are_listed_and_started_by_name():
    assert "\n  peers " in python("-m", "bench").stdout
    assert "--rounds" in python("-m", "bench", "peers", "--help").stdout
    unknown = python("-m", "tests.long_runs", "absent")
    assert (unknown.returncode, "no such program" in unknown.stderr) == (2, True)
