"""Faults are planted at failpoints by name, wherever those are (`tests/harness/faults/failpoints.py`)."""

import importlib
import os
import subprocess
import sys
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from harness.faults import catalogue
from harness.faults.failpoints import Give, Return, Skip, activate

SOURCE = """
def work(number, manager):
    done = []
    # failpoint: call
    done.append("call")
    # failpoint: block
    with manager:
        done.append(10 // number)
    if number == 5:
        done.append("five")
    # failpoint: branch
    elif number > 0:
        done.append("positive")
    else:
        done.append("other")
    # failpoint: call
    done.append("again")
    # failpoint: result
    return done
"""


@pytest.fixture
def planted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def load(source: str = SOURCE, **actions):
        (tmp_path / "sample").mkdir()
        (tmp_path / "sample/module.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
        activate("sample", actions)
        return importlib.import_module("sample.module").work

    yield load
    for name in ("sample", "sample.module"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("actions", "expected"),
    [
        ({}, ["call", 10, "positive", "again"]),
        ({"call": Skip()}, [10, "positive"]),
        ({"call": Skip(when=lambda done: len(done) > 0)}, ["call", 10, "positive"]),
        ({"branch": Skip()}, ["call", 10, "other", "again"]),
        ({"branch": Give(lambda number: number > 1)}, ["call", 10, "other", "again"]),
        ({"result": Give(None)}, None),
        ({"result": Give(None, when=lambda number: number == 2)}, ["call", 10, "positive", "again"]),
        ({"block": Return(lambda done: done)}, ["call"]),
    ],
)
def test_action_changes_its_statements_and_no_others(planted, actions, expected):
    assert planted(**actions)(1, nullcontext()) == expected


def test_skipped_with_runs_its_block_without_the_manager(planted):
    with pytest.raises(ZeroDivisionError):
        planted(block=Skip())(0, suppress(ZeroDivisionError))


@pytest.mark.parametrize(
    ("source", "actions", "words"),
    [
        (SOURCE, {"call": Skip(when=lambda count: count)}, "no variable count"),
        (SOURCE, {"call": Give(1)}, "no value to replace"),
        (SOURCE.replace("result\n", "result\n\n"), {"result": Give(1)}, "no statement begins"),
    ],
    ids=["variable", "value", "statement"],
)
def test_action_that_does_not_fit_is_refused(planted, source, actions, words):
    with pytest.raises(LookupError, match=words):
        planted(source, **actions)


@pytest.mark.long
def test_fault_reaches_only_the_processes_of_its_release(tmp_path: Path):
    def waiting_calls(**env: str) -> int:
        program = "from shoalfs.fs.fuse import bursts; print(bursts.WAITING_CALLS)"
        return int(subprocess.check_output([sys.executable, "-P", "-c", program], env=os.environ | env))

    catalogue.plant("a_lone_close_returns_before_its_commit", tmp_path)
    assert waiting_calls(PYTHONPATH=str(tmp_path)) == 0
    assert waiting_calls() > 0, "the fault has got into cached bytecode"


def test_fault_hides_no_other_sitecustomize(tmp_path: Path):
    (other := tmp_path / "other").mkdir()
    (other / "sitecustomize.py").write_text("print('other')")
    catalogue.plant("a_lone_close_returns_before_its_commit", tmp_path)
    env = os.environ | {"PYTHONPATH": f"{tmp_path}:{other}"}
    assert subprocess.check_output([sys.executable, "-c", "pass"], env=env) == b"other\n"
