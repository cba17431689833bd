"""Writes the results of `peers --json` into a page, between ``<!-- figures NAME -->`` and ``<!-- end -->``."""

import re
from collections import defaultdict
from collections.abc import Callable
from itertools import product
from statistics import geometric_mean, median

from bench.peers.report import times_as_fast, variation
from bench.peers.rows import DEFAULTS

SYSTEMS = {
    "shoalfs": "shoalfs",
    "clear": "In the clear",
    "moosefs": "MooseFS",
    "cephfs": "CephFS",
    "kubernetes": "Kubernetes",
    "holder": "Holder",
    "three": "Three nodes",
    "quota": "Three nodes and a quota",
    "squash": "Squash",
    "bindfs": "Pass-through",
    "local": "Local disk",
}
RATIOS = {"moosefs": "Ratio", "cephfs": "Ratio to CephFS"}
CAUSES = {
    "holder": "`holder`",
    "three": "three metadata nodes",
    "kubernetes": "both, as in Kubernetes",
    "squash": "`--squash root`",
}
TIMED = {
    "epoch": "file of 110 KiB, read",
    "epoch_small": "file of 4 KiB, read",
    "load": "MiB of a checkpoint, read",
    "write": "file of 110 KiB, written",
    "save": "MiB of a checkpoint, written",
}
PROCESSES = {"mount": "Mount", "chunkserver": "Chunkserver", "mds": "Leader"}
JOB_WRITERS = {"_one": "One writer", "_two": "Two writers"}
JOB_CLUSTERS = {"shoalfs": "", "quota": ", three nodes and a quota"}
READS_THROUGH = {"mount": "a mount", "client": "the Python client", "fsspec": "fsspec"}
CORES = {  # with the units of each row that make a GiB
    "epoch": ("a cold epoch of 110 KiB files", 2**20 / 110),
    "load": ("loading a checkpoint", 1024),
    "save": ("saving a checkpoint", 1024),
}
CORES_OF = ("shoalfs", "clear", "moosefs")
SLOWDOWN_MIN = 2
FAILED, NOT_MEASURED = "failed", "Not measured."
_MARKED = re.compile(r"<!-- figures (\w+) -->\n.*?<!-- end -->", re.DOTALL)

Table = list[dict[str, str]]
"""The cells of each line, by heading."""


class Line:
    """All turns of one row. Its figures are medians, and a system that has failed in any turn has none."""

    def __init__(self, turns: list[dict]) -> None:
        self.turns, self.row = turns, turns[0]
        self.title, self.unit = self.row["title"], self.row["unit"]
        self.systems = [system for system in SYSTEMS if any(turn["system"] == system for turn in turns)]

    def figure(self, system: str, pick: Callable[[dict], float] = lambda turn: turn["value"]) -> float | None:
        own = [turn for turn in self.turns if turn["system"] == system]
        return median(map(pick, own)) if own and not any("failed" in turn for turn in own) else None

    def cell(self, system: str) -> str:
        """The median, and how far the farthest turn is from it."""
        middle = self.figure(system)
        values = [turn.get("value") for turn in self.turns if turn["system"] == system]
        if not middle or len(values) == 1:
            return _cell(middle)
        return f"{_cell(middle)}±{variation(values):.0%}"

    def us(self, system: str, process: str, kind: str = "cpu") -> str:
        return _cell(self.figure(system, lambda turn: turn["us"][process][kind]))

    def ratio(self, system: str, other: str, of: Line | None = None) -> float | None:
        """How many times as fast ``system`` is here as ``other`` in the line ``of``, by default this one."""
        ours, theirs = self.figure(system), (of or self).figure(other)
        return times_as_fast(self.unit, ours, theirs) if ours and theirs else None

    def cells(self) -> dict[str, str]:
        found = {}
        for system in self.systems:
            found[SYSTEMS[system]] = self.cell(system)
            if system in RATIOS:
                found[RATIOS[system]] = _ratio(self.ratio("shoalfs", system))
            if system == "moosefs" and "clear" in self.systems:
                found["Ratio in the clear"] = _ratio(self.ratio("clear", system))
        return found


def two_digits(value: float) -> str:
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"


def _cell(value: float | None) -> str:
    return FAILED if value is None else two_digits(value)


def _ratio(value: float | None) -> str:
    return "" if value is None else two_digits(value)


def lines_of(runs: list[dict]) -> list[Line]:
    turns = defaultdict(list)
    for turn in (turn for run in runs for turn in run["results"]):
        if not turn.get("is_input"):
            turns[turn["row"]].append(turn)
    return [*map(Line, turns.values())]


def _mean(lines: list[Line], system: str, other: str) -> str:
    ratios = [ratio for line in lines if (ratio := line.ratio(system, other))]
    of_fewer = f" ({len(ratios)} of {len(lines)})" * (len(ratios) < len(lines))
    return _ratio(geometric_mean(ratios)) + of_fewer if ratios else FAILED


def _with_means(heading: str, lines: list[Line]) -> Table:
    means = {heading: "Geometric mean of the speed, MooseFS = 1"}
    for system in lines[0].systems:
        means[SYSTEMS[system]] = _mean(lines, system, "moosefs")
        if system in RATIOS:
            means[RATIOS[system]] = _mean(lines, "shoalfs", system)
    return [*({heading: line.title} | line.cells() for line in lines), means]


def _speeds(lines: list[Line]) -> Table:
    return [{"Workload": line.title, "Unit": line.unit} | line.cells() for line in lines]


def _jobs(lines: list[Line]) -> Table:
    """A column for each number of writers and each cluster. Speeds are geometric means over the jobs."""
    table = defaultdict(dict)
    for system, (ending, writers) in product(JOB_CLUSTERS, JOB_WRITERS.items()):
        own = [line for line in lines if line.row["row"].endswith(ending) and system in line.systems]
        heading = writers + JOB_CLUSTERS[system]
        for one in (system, *RATIOS) if own else ():
            speeds = [line.figure(one) for line in own]
            title = SYSTEMS[one if one in RATIOS else "shoalfs"]
            table[f"{title}, files/s"][heading] = _cell(geometric_mean(speeds) if all(speeds) else None)
        for peer in RATIOS if own else ():
            ratios = sorted(filter(None, (line.ratio(system, peer) for line in own)))
            slowest = ratios[: max(1, len(ratios) // 10)]
            table[f"Ratio to {SYSTEMS[peer]}"][heading] = _mean(own, system, peer)
            table[f"Ratio to {SYSTEMS[peer]}, slowest tenth"][heading] = _cell(
                geometric_mean(slowest) if slowest else None
            )
    return [{"Drawn jobs": title} | cells for title, cells in table.items()]


def _reads(lines: list[Line]) -> Table:
    """A line for each way to the files. Each job is compared with the same one on a mount of MooseFS."""
    by_key, table = {line.row["row"]: line for line in lines}, []
    for through, title in READS_THROUGH.items():
        own = {key: line for key, line in by_key.items() if key.startswith(f"reads_{through}_")}
        pairs = [(line, by_key.get(key.replace(through, "mount"), line)) for key, line in own.items()]
        if pairs:
            table.append({"Drawn reads": title} | _summary(pairs))
    return table


def _summary(pairs: list[tuple[Line, Line]]) -> dict[str, str]:
    """Geometric means of the MiB/s of shoalfs in the first lines, and of MooseFS in the second ones."""
    ours, theirs = [line.figure("shoalfs") for line, _ in pairs], [line.figure("moosefs") for _, line in pairs]
    cells = {
        name: _cell(geometric_mean(speeds) if all(speeds) else None)
        for name, speeds in (("shoalfs", ours), ("MooseFS", theirs))
    }
    if not all(ours + theirs):
        return cells
    ratios = sorted(one / other for one, other in zip(ours, theirs, strict=True))
    return cells | {
        "Ratio": _ratio(geometric_mean(ratios)),
        "Ratio, slowest tenth": _ratio(geometric_mean(ratios[: max(1, len(ratios) // 10)])),
        "Behind in": f"{sum(ratio < 1 for ratio in ratios)} of {len(ratios)}",
    }


def _checkpoints(lines: list[Line]) -> Table:
    table = []
    for verb in ("save", "load"):
        own = [line for line in lines if line.row["row"].startswith(f"checkpoints_{verb}_")]
        table += [{"MiB/s": f"{verb}: {line.title}"} | line.cells() for line in own]
        if own:
            means = _summary([(line, line) for line in own])
            table.append({"MiB/s": f"**{verb}: geometric mean**"} | {key: means[key] for key in [*means][:3]})
    return table


def _cores(lines: list[Line]) -> Table:
    """The cores that one GiB/s keeps busy: in the mount, and in brackets in all processes but the program."""

    def cell(line: Line, system: str, units_per_gib: float) -> str:
        def cores(counts: Callable[[str], bool]) -> str:
            us = line.figure(system, lambda turn: sum(one["cpu"] for name, one in turn["us"].items() if counts(name)))
            return _cell(us and us * units_per_gib / 1e6)

        return f"{cores(lambda name: name.endswith('mount'))} ({cores(lambda name: name not in ('program', 'leader'))})"

    by_key = {line.row["row"]: line for line in lines}
    return [
        {"Cores for 1 GiB/s": title} | {SYSTEMS[one]: cell(by_key[key], one, units) for one in CORES_OF}
        for key, (title, units) in CORES.items()
        if key in by_key
    ]


def _million(lines: list[Line]) -> Table:
    return [
        {
            "Workload": line.title,
            "Files per second": line.cell("shoalfs"),
            "The leader's Python, us": line.us("shoalfs", "mds", "python"),
        }
        for line in lines
    ]


def _node_cache(lines: list[Line]) -> Table:
    def all_us(turn: dict) -> float:
        return sum(us["cpu"] for process, us in turn["us"].items() if process != "leader")

    return [
        {"Workload": line.title, "Unit": line.unit, "Speed": line.cell("shoalfs")}
        | {"All processes, us": _cell(line.figure("shoalfs", all_us))}
        | {"The mount's Python": line.us("shoalfs", "mount", "python"), "Leader": line.us("shoalfs", "mds")}
        for line in lines
        if not line.row["row"].endswith(("write", "save", "once"))
    ]


def _links(lines: list[Line]) -> Table:
    return [
        {"MiB/s": line.title} | line.cells() | {"The links carry": two_digits(line.row["links_rate"])} for line in lines
    ]


def _mounts(lines: list[Line]) -> Table:
    return [
        {"Mounts": str(line.row["mounts"])}
        | line.cells()
        | {"Leader, us": line.us("shoalfs", "leader"), "MooseFS's master, us": line.us("moosefs", "leader")}
        for line in lines
        if "epoch" in line.row["row"]
    ]


def _times(lines: list[Line]) -> Table:
    by_key = {line.row["row"]: line for line in lines}
    return [
        {"For each": title}
        | {
            heading: f"{by_key[key].us('shoalfs', process)} ({by_key[key].us('shoalfs', process, 'python')})"
            for process, heading in PROCESSES.items()
        }
        for key, title in TIMED.items()
        if key in by_key
    ]


def _options(lines: list[Line]) -> Table:
    found = defaultdict(dict)
    for line in lines:
        heading = line.title.capitalize() + ", MiB/s" * (line.unit == "MiB/s")
        found[line.row["variant"]][heading] = line.cell("shoalfs")
    return [{"With": variant} | cells for variant, cells in found.items()]


def slowdowns(lines: list[Line]) -> dict[str, list[tuple[float, str]]]:
    """The rows in which a plain mount is more than SLOWDOWN_MIN times as fast, for each configuration and option that
    was measured.

    Each row comes with that factor, the worst first.
    """
    plain, ratios = {line.title: line for line in lines if line.row["variant"] == DEFAULTS}, defaultdict(list)
    for system, cause in CAUSES.items():
        for line in (line for line in lines if system in line.systems):
            ratios[cause].append((line.ratio("shoalfs", system), line.title))
    for line in (line for line in lines if line.row["variant"] not in ("", DEFAULTS)):
        ratios[line.row["variant"]].append((plain[line.title].ratio("shoalfs", "shoalfs", line), line.title))
    return {
        cause: sorted(((times, title) for times, title in found if (times or 0) > SLOWDOWN_MIN), reverse=True)
        for cause, found in ratios.items()
    }


def _slowdowns(lines: list[Line]) -> Table:
    def named(slower: list[tuple[float, str]]) -> str:
        return "; ".join(f"{title} ({times:.{int(times < 10)}f})" for times, title in slower)

    return [
        {"With": cause, "More than twice as slow, and how many times": named(slower)}
        for cause, slower in slowdowns(lines).items()
        if slower
    ]


# What makes each table of the pages, and from which tables of `peers`.
TABLES: dict[str, tuple[Callable[[list[Line]], Table], str]] = {
    "programs": (lambda lines: _with_means("Seconds", lines), "programs"),
    "calls": (lambda lines: _with_means("Calls per second", lines), "calls"),
    "jobs": (_jobs, "jobs"),
    "reads": (_reads, "reads"),
    "latency": (lambda lines: [{"Microseconds": line.title} | line.cells() for line in lines], "latency"),
    "checkpoints": (_checkpoints, "checkpoints"),
    "formats": (_speeds, "formats"),
    "node": (_speeds, "node"),
    "cores": (_cores, "node"),
    "times": (_times, "node"),
    "mounts": (_mounts, "mounts"),
    "shared": (_speeds, "shared"),
    "ranks": (_speeds, "ranks"),
    "million": (_million, "million"),
    "node_cache": (_node_cache, "node_cache"),
    "links": (_links, "links"),
    "cache": (_speeds, "cache"),
    "tiers": (_speeds, "tiers"),
    "models": (_speeds, "models"),
    "model_links": (_links, "model_links"),
    "mlperf": (_speeds, "mlperf"),
    "options": (_options, "options"),
    "slowdowns": (_slowdowns, "programs calls node options"),
}


def _markdown(table: Table) -> str:
    headings = [*dict.fromkeys(heading for cells in table for heading in cells)]
    lines = [headings, *([cells.get(heading, "") for heading in headings] for cells in table)]
    head, *body = (f"| {' | '.join(line)} |".replace("|  ", "| ") for line in lines)
    return "\n".join([head, "|---" * len(headings) + "|", *body])


def _caption(runs: list[dict], lines: list[Line]) -> str:
    """Return a table's caption: versions, dates and hardware. ``runs`` are of one release on one machine."""
    machine, systems = runs[0]["machine"], {system for line in lines for system in line.systems}
    peers = {name: version for run in runs for name, version in run["peers"].items() if name in systems}
    versions = ", ".join([f"shoalfs {machine['shoalfs']}", *peers.values()])
    dates = " and ".join(sorted({run["date"] for run in runs}))
    rounds = min(run["settings"]["rounds"] for run in runs)
    hardware = "{processor}, {cores} cores, Linux {kernel}, CPython {python}".format(**machine)
    return f"<sub>{versions}. {dates}, {rounds} turn{'s' * (rounds > 1)}. {hardware}.</sub>"


def marked(name: str, text: str) -> str:
    return f"<!-- figures {name} -->\n\n{text}\n\n<!-- end -->"


def missing_from(pages: str) -> list[str]:
    return [name for name in TABLES if name not in _MARKED.findall(pages)]


def updated(page: str, runs: list[dict]) -> str:
    """A table is replaced whole, with its caption. One for which these runs lack results stays as it is."""

    def block(old: re.Match[str]) -> str:
        make, names = TABLES[old[1]]
        sources = set(names.split())
        own = [run for run in runs if any(turn["table"] in sources for turn in run["results"])]
        lines = [line for line in lines_of(own) if line.row["table"] in sources]
        if {line.row["table"] for line in lines} != sources:
            return old[0]
        text = _markdown(table) if (table := make(lines)) else "None in the rows that were measured."
        return marked(old[1], f"{text}\n\n{_caption(own, lines)}")

    return _MARKED.sub(block, page)
