"""A failed run of ./check or pytest can be read and repeated afterwards (`tests/harness/kept_logs.py`)."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from harness import kept_logs

ROOT = Path(__file__).parents[2]
OURS = ("CHECK_", "PYTEST_", "PYTHONHASHSEED", "SHOAL_")  # variables of the run that this test is part of
FAILING = """
import random
from hypothesis import given, settings, strategies
from harness.kept_logs import keep_logs
import pytest

@pytest.fixture
def server(tmp_path):
    (tmp_path / "server.log").write_text("its last words")
    yield
    keep_logs(tmp_path, "one", 0)

def test_by_chance(server):
    drawn = [random.random(), hash("text")]
    settings(max_examples=5)(given(strategies.binary(min_size=8))(lambda data: drawn.append(data.hex())))()
    pytest.fail(f"drawn: {drawn}")
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """One in which two tiers have no tests."""
    for tier in ("property", "conformance"):
        (tmp_path / "tests" / tier).mkdir(parents=True)
    for path in (ROOT / "pyproject.toml", *(ROOT / "tests").iterdir()):
        if not (link := tmp_path / path.relative_to(ROOT)).exists():
            link.symlink_to(path)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    return tmp_path


def run(checkout: Path, line: str) -> tuple[int, str]:
    env = {name: value for name, value in os.environ.items() if not name.startswith(OURS)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    done = subprocess.run(["sh", "-c", line], cwd=checkout, env=env | {"TMPDIR": str(checkout)}, check=False, **pipes)
    return done.returncode, done.stdout


@pytest.mark.release
def test_failed_run_outlasts_later_ones_and_its_line_repeats_it(checkout: Path):
    (checkout / "tests/property/test_failing.py").write_text(FAILING)
    (checkout / "tests/conformance/test_passing.py").write_text("def test_nothing(): pass")
    code, said = run(checkout, "SHOAL_TEST_RANDOM=1 .venv/bin/python -m tests.runner property")
    assert code == 1, said
    kept = Path(re.search(r"check: failed: property: logs are kept in (\S+),", said)[1])
    for _ in range(2):
        assert run(checkout, ".venv/bin/python -m tests.runner conformance")[0] == 0
    assert {*kept.parent.iterdir()} == {kept, (checkout / ".shoal/check").resolve()}
    assert (kept / "clusters/one/server.log").read_text() == "its last words"
    drawn = re.search(r"Failed: (drawn: \[.*\])", (kept / "failures.log").read_text())[1]
    assert drawn in (kept / "property.log").read_text()
    of_test, of_step = (kept / "repeat").read_text().splitlines()
    assert f"repeat: {of_test}\nrepeat: {of_step}\n" in said
    assert of_step.endswith("SHOAL_TEST_RANDOM=1 ./check property")
    assert drawn in run(checkout, of_test)[1]


@pytest.mark.long
def test_run_that_is_killed_has_kept_its_earlier_failures(checkout: Path):
    source = "import os\ndef test_fails(): assert 1 + 1 == 3\ndef test_is_killed(): os.kill(os.getpid(), 9)"
    (checkout / "tests/property/test_killed.py").write_text(source)
    run(checkout, ".venv/bin/pytest tests/property")
    (kept,) = (checkout / ".shoal/runs").iterdir()
    assert (kept / "repeat").read_text() == ".venv/bin/pytest tests/property/test_killed.py::test_fails\n"
    assert "1 + 1" in (kept / "failures.log").read_text()


def test_failed_runs_go_only_when_they_are_old(tmp_path: Path):
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    os.utime(tmp_path / "old", (0, 0))
    kept_logs.remove_old_runs(tmp_path)
    assert os.listdir(tmp_path) == ["new"]
