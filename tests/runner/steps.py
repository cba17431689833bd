"""The steps of ./check: what each runs in the quick checks and in the rest, and what it needs of the machine."""

import sys
from dataclasses import dataclass, replace
from pathlib import Path

BIN = Path(sys.executable).parent

IN_PROCESS = ("unit", "conformance", "property", "sim")
"""Tiers of which the quick checks run all tests that are not marked `long`."""
WITH_MOUNTS = ("mount", "access", "chaos")
"""Tiers of which they run the tests that are marked `essential`."""


@dataclass(frozen=True)
class Step:
    """``command`` None: pytest, on the tier of this name. ``markers`` choose its tests.
    ``workers``: processes that work at once.
    ``yields``: it has no real time limits, so it runs at a low priority beside the others.
    ``is_urgent``: it misses its time limits unless it has a core to itself, and so would tests of mounts beside it.
    ``is_alone``: load changes its results, so no step runs beside it, except those that get only idle time."""

    name: str
    command: tuple[str, ...] | None = None
    markers: str = ""
    workers: int = 1
    yields: bool = False
    niceness: int = 5  # if it yields: a quarter of a core beside a busy program; at 19 it gets only idle time
    is_urgent: bool = False
    is_alone: bool = False
    needs_fuse: bool = False

    @property
    def takes_idle_time(self) -> bool:
        return self.yields and self.niceness == 19


STATIC = (
    Step("format", (f"{BIN}/ruff", "format", "--check", ".")),
    Step("lint", (f"{BIN}/ruff", "check", ".")),
    Step("c-format", (sys.executable, "-m", "tests.runner.c_checks", "format")),
    Step("imports", (f"{BIN}/lint-imports",), yields=True),
    Step("docs", (f"{BIN}/mkdocs", "build", "--strict", "--site-dir", ".shoal/site"), yields=True),
    Step("types", (f"{BIN}/mypy",), yields=True),
)
ONLY_IN_ALL = {
    "c-lint": Step("c-lint", (sys.executable, "-m", "tests.runner.c_checks", "lint"), yields=True, niceness=19),
    "calls": Step("calls", markers="not release", is_alone=True, needs_fuse=True),
    "clients": Step("clients", markers="not release", needs_fuse=True),
    "system": Step("system", markers="not release", workers=2, needs_fuse=True),
}
RELEASE = Step("release", ("tests/package/release", sys.executable), needs_fuse=True)
ONLY_IN_RELEASE = (
    Step("rdma", ("tests/rdma/run",), is_urgent=True),
    Step("package", ("tests/package/run", sys.executable), needs_fuse=True),
)
"""These are not part of `all`. Nor are the tests that are marked `release`."""


def tier(name: str, part: str) -> Step:
    """``part``: "quick", "rest" or "all"."""
    quick = "essential" if name in WITH_MOUNTS else "not long"
    markers = {"quick": f"{quick} and ", "rest": f"not ({quick}) and ", "all": ""}[part] + "not release"
    if name in WITH_MOUNTS:
        # Tests of chaos mostly wait. Those of access fill the place that mount and unit leave.
        workers = 1 if part == "quick" else {"mount": 3, "chaos": 4, "access": 1}[name]
        return Step(name, markers=markers, workers=workers, needs_fuse=True)
    workers = {"unit": 3, "sim": 2}.get(name, 1)
    return Step(name, markers=markers, workers=workers, yields=name == "sim", niceness=19)


def steps_of(part: str) -> list[Step]:
    """In the order in which they are started: the longest first, so that the steps with one worker run beside them,
    one after the other. The simulations fill the time in which the others wait."""
    tiers = {name: tier(name, part) for name in (*IN_PROCESS, *WITH_MOUNTS)}
    if part == "quick":
        return [tiers["unit"], *STATIC, *(tiers[name] for name in (*WITH_MOUNTS, "conformance", "property", "sim"))]
    beside = ["access", "clients", "property", "conformance"]
    order = ["calls", "mount", "unit", *beside, "system", "chaos", "c-lint", "sim"]
    return [*(STATIC if part == "all" else ()), *((tiers | ONLY_IN_ALL)[name] for name in order)]


def chosen(words: list[str]) -> list[Step]:
    """The steps that the arguments of ./check name. Raises KeyError with the first word that names none."""
    if not words or words in (["all"], ["rest"]):
        return steps_of(words[0] if words else "quick")
    known = {step.name: replace(step, markers="") for step in (*steps_of("all"), *ONLY_IN_RELEASE, RELEASE)}
    steps = [known[word] for word in dict.fromkeys(words)]
    if RELEASE.name in words:
        steps += [step for step in ONLY_IN_RELEASE if step.name not in words]
        others = [step for step in steps_of("all") if step.markers and step.name not in words]
        # With four workers a step would have to wait on two cores until the packages are built and tested.
        steps += [replace(step, markers="release", is_alone=False, workers=min(step.workers, 3)) for step in others]
    return steps
