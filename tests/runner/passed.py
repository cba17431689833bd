"""The steps that have passed on the commit of a checkout, so that the release check resumes where it failed."""

import json
import subprocess
from collections import Counter
from pathlib import Path

from tests.runner.results import OK, Result
from tests.runner.steps import Step


class Passed:
    """Nothing counts in a checkout that has changes."""

    def __init__(self, checkout: Path, folder: Path) -> None:
        self._checkout, self._folder = checkout, folder
        self._commit = self._clean_commit()

    def result(self, step: Step) -> Result | None:
        if not self._commit or not self._path(step).exists():
            return None
        seconds, notes, counts = json.loads(self._path(step).read_text())
        return Result(step.name, OK, seconds, ["not repeated: it has passed on this commit", *notes], Counter(counts))

    def add(self, step: Step, result: Result) -> None:
        if result.outcome == OK and self._commit and self._commit == self._clean_commit():
            self._path(step).parent.mkdir(parents=True, exist_ok=True)
            self._path(step).write_text(json.dumps([result.seconds, result.notes, result.counts]))

    def _path(self, step: Step) -> Path:
        return self._folder / self._commit / f"{step.name} {step.markers}.json"

    def _clean_commit(self) -> str:
        return "" if self._git("status", "--porcelain") else self._git("rev-parse", "HEAD")

    def _git(self, *words: str) -> str:
        """Outside of a repository it prints nothing."""
        command = ["git", "-C", self._checkout, *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
