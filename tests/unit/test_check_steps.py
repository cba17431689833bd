"""Whatever its folder and marks, a test runs in `./check`, `./check rest` or `./check release`."""

import tomllib
from itertools import product
from pathlib import Path

import pytest
from _pytest.mark.expression import Expression
from tests.runner.steps import chosen

ROOT = Path(__file__).parents[2]
FOLDERS = sorted({path.relative_to(ROOT / "tests").parts[0] for path in (ROOT / "tests").rglob("test_*.py")})
OPTIONS = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
MARKS = [line.partition(":")[0] for line in OPTIONS["markers"]]
SCRIPTS = {"rdma": "tests/rdma/run", "package": "tests/package/release"}
"""These give their whole folder to pytest."""


def runs(words: list[str], folder: str, marks: dict[str, bool]) -> bool:
    steps = [step for step in chosen(words) if step.name == folder and step.command is None]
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
    assert SCRIPTS[folder] in [step.command[0] for step in (*chosen(["rest"]), *chosen(["release"])) if step.command]
    lines = [line for line in (ROOT / SCRIPTS[folder]).read_text().splitlines() if not line.startswith("#")]
    assert f"tests/{folder}" in " ".join(lines).replace(")", " ").split()
