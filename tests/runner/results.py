"""What the steps of ./check came to, and the summary of that."""

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

OK, FAILED, LEFT_OUT, STOPPED = "ok", "FAILED", "NOT RUN", "stopped"
_SLOWEST = 10


@dataclass
class Result:
    """``notes``: what was not tested, and why."""

    name: str
    outcome: str
    seconds: float = 0.0
    notes: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    durations: list[tuple[float, str]] = field(default_factory=list)

    def read_tests(self, junit: Path) -> None:
        """Take in what pytest has reported, unless it has ended before that."""
        if not junit.exists():
            return
        skipped = Counter()
        for case in ElementTree.parse(junit).iter("testcase"):
            self.durations.append((float(case.get("time")), f"{case.get('file')}::{case.get('name')}"))
            if case.find("failure") is not None or case.find("error") is not None:
                self.counts["failed"] += 1
            elif (skip := case.find("skipped")) is not None:
                self.counts["skipped"] += 1
                skipped[skip.get("message")] += 1
            else:
                self.counts["passed"] += 1
        self.notes += [f"{count} skipped: {reason}" for reason, count in skipped.most_common()]

    def line(self) -> str:
        tests = ", ".join(f"{count} {what}" for what, count in sorted(self.counts.items()))
        return f"{self.outcome:<8} {self.name:<12} {self.seconds:6.0f} s  {tests}".rstrip()


def summary(results: list[Result], seconds: float) -> list[str]:
    slowest = sorted((each for result in results for each in result.durations), reverse=True)[:_SLOWEST]
    notes = [f"  {result.name}: {note}" for result in results for note in result.notes]
    counts = sum((result.counts for result in results), Counter())
    lines = ["", "the slowest tests:"] * bool(slowest) + [f"  {took:5.0f} s  {name}" for took, name in slowest]
    lines += ["", "left out:"] * bool(notes) + notes
    lines += ["", *(result.line() for result in results), f"in all {seconds:.0f} s; steps run beside each other"]
    if counts:
        lines.append(f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return lines
