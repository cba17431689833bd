"""Whatever its folder and marks, a test runs in `./check`, `./check rest` or `./check release`."""

import os
import re
import subprocess
import sys
import tomllib
from itertools import product
from pathlib import Path

import pytest
from _pytest.mark.expression import Expression
from tests.runner.passed import Passed
from tests.runner.results import FAILED, LEFT_OUT, OK, Result
from tests.runner.steps import Step, chosen

ROOT = Path(__file__).parents[2]
FOLDERS = sorted({path.relative_to(ROOT / "tests").parts[0] for path in (ROOT / "tests").rglob("test_*.py")})
OPTIONS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
MARKS = [line.partition(":")[0] for line in OPTIONS["markers"]]
SCRIPTS = {"rdma": "tests/rdma/run", "package": "tests/package/release"}
"""These give their whole folder to pytest, in the release check."""


def runs(words: list[str], folder: str, marks: dict[str, bool]) -> bool:
    steps = [step for step in chosen(words) if step.name == folder]
    return any(not step.markers or Expression.compile(step.markers).evaluate(marks.get) for step in steps)


@pytest.mark.parametrize("folder", [folder for folder in FOLDERS if folder not in SCRIPTS])
def test_each_test_belongs_to_one_run(folder):
    for values in product((False, True), repeat=len(MARKS)):
        marks = dict(zip(MARKS, values, strict=True))
        quick, rest, release, whole = (runs(words, folder, marks) for words in ([], ["rest"], ["release"], ["all"]))
        assert quick + rest + release == 1, marks
        assert whole == (quick or rest) == (not marks["release"]), marks
        assert runs([folder], folder, marks)


@pytest.mark.parametrize("folder", SCRIPTS)
def test_script_runs_its_folder(folder):
    assert SCRIPTS[folder] in [step.command[0] for step in chosen(["release"]) if step.command]
    lines = [line for line in (ROOT / SCRIPTS[folder]).read_text().splitlines() if not line.startswith("#")]
    assert f"tests/{folder}" in " ".join(lines).replace(")", " ").split()


def test_release_check_installs_the_wheel():
    assert "tests/package/run" in [step.command[0] for step in chosen(["release"]) if step.command]


@pytest.mark.parametrize(
    ("patterns", "in_ci"), [('"a*"', ["a1", "a2"]), ('"a1", "b"', ["a1", "b"]), ('"a1", "c"', None), ('"gone"', None)]
)
@pytest.mark.long
def test_ci_runs_the_cases_that_in_ci_names_and_each_pattern_must_name_one(tmp_path, patterns, in_ci):
    cases = '["a1", "a2", "b", pytest.param("c", marks=pytest.mark.release)]'
    marks = f"@pytest.mark.in_ci({patterns})\n@pytest.mark.parametrize('case', {cases})"
    (tmp_path / "test_it.py").write_text(f"import pytest\n{marks}\ndef test_it(case): pass\n")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-c",
        ROOT / "pyproject.toml",
        "-p",
        "conftest",
        "-p",
        "no:cacheprovider",
    ]
    command += ["-q", "--collect-only", "-m", "not release", tmp_path]
    env = os.environ | {"CHECK_LOGS": str(tmp_path / "run")}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    if in_ci:
        assert re.findall(r"test_it\[(.*)\]", done.stdout) == in_ci, done.stdout + done.stderr
    else:
        assert done.returncode
        assert "names none of ['a1', 'a2', 'b']" in done.stdout, done.stdout + done.stderr


def test_only_a_step_that_passed_on_this_commit_is_not_repeated(tmp_path):
    def git(*words):
        subprocess.run(["git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@b", *words], check=True)

    def passed():
        return Passed(tmp_path, tmp_path / ".git/passed")

    git("init", "-q")
    git("commit", "-qm", "one", "--allow-empty")
    unit, sim, rdma = (Step(name, markers="release") for name in ("unit", "sim", "rdma"))
    for step, outcome in (unit, OK), (sim, FAILED), (rdma, LEFT_OUT):
        passed().add(step, Result(step.name, outcome, notes=["1 skipped: no device"]))
    assert "1 skipped: no device" in passed().result(unit).notes
    assert not any(map(passed().result, (sim, rdma, Step("unit"))))
    running = passed()
    (tmp_path / "edit").touch()
    running.add(sim, Result("sim", OK))
    assert not passed().result(unit)
    (tmp_path / "edit").unlink()
    assert passed().result(unit)
    assert not passed().result(sim)
    git("commit", "-qm", "two", "--allow-empty")
    assert not passed().result(unit)
