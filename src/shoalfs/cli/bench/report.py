"""The result of `shoal bench`, for programs and for people."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from shoalfs.base.limits import MIB
from shoalfs.cli.bench.plan import Settings, Step
from shoalfs.cli.bench.setup import Machine, filesystem_kind
from shoalfs.cli.output import print_line, print_table
from shoalfs.cli.readable import size
from shoalfs.version import __version__

_SHORT_S: Final = 1.0
_FETCHED_PERCENT_MIN: Final = 80  # with less, the speed is that of this machine's memory, which no real data set fits
_SERVERS_SHOWN_MAX: Final = 20
_PUBLIC_KEYS: Final = ("name", "title", "took_ms", "size_bytes", "bytes_per_s", "files_per_s", "fetched_percent")


class Job(NamedTuple):
    """What one accelerator consumes, in bytes a second, and the step that reads as it does."""

    name: str
    step: str
    bytes_per_s: float


# The H100 that MLPerf Storage emulates: the samples of a batch, times their size, over its time to compute.
JOBS: Final = (
    Job("ResNet-50", "epoch", 400 * 114_660 / 0.224),
    Job("3D U-Net", "checkpoint_load", 7 * 146_600_628 / 0.323),
)


class Measured(msgspec.Struct, frozen=True):
    """One step on one member. ``amounts``: by rank. ``fetched_bytes``: by its mount meanwhile; None: unknown.
    ``stored``: the bytes that it has written, by server."""

    amounts: tuple[float, ...]
    seconds: float
    fetched_bytes: int | None = None
    stored: dict[str, float] = {}


class Outcome(NamedTuple):
    """All that a run has measured. ``hosts``, ``machines`` and the list beside each step have one item for each
    member."""

    settings: Settings
    hosts: Sequence[str]
    machines: Sequence[Machine]
    steps: Sequence[tuple[Step, Sequence[Measured]]]


def as_json(directory: str, filesystem: str, outcome: Outcome) -> dict[str, Any]:
    """The results of a run, as JSON. Keys are only ever added."""
    rows = {step.name: _row(step, outcome.hosts, by_member) for step, by_member in outcome.steps}
    found = {
        "directory": directory,
        "filesystem": filesystem,
        "hosts": [*dict.fromkeys(outcome.hosts)],
        "processes": outcome.settings.processes * len(outcome.hosts),
        "workloads": [*rows.values()],
        "accelerators": [
            {
                "job": job.name,
                "workload": job.step,
                "bytes_per_s": round(job.bytes_per_s),
                "fed": round(rows[job.step]["bytes_per_s"] / job.bytes_per_s, 4),
            }
            for job in JOBS
            if job.step in rows and not _is_from_caches(rows[job.step])
        ],
    }
    return found | {"public": _public(found, outcome)}


def _public(found: Mapping[str, Any], outcome: Outcome) -> dict[str, Any]:
    """What a site can publish. Keys are copied one by one, so that a new one with a name in it stays private."""
    by_host = dict(zip(outcome.hosts, outcome.machines, strict=True))
    # Machines of one kind differ by the few pages that their firmware keeps.
    kinds = Counter(msgspec.structs.replace(one, memory_bytes=_rounded(one.memory_bytes)) for one in by_host.values())
    return {
        "release": __version__,
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "filesystem": filesystem_kind(found["filesystem"]),
        "chunkservers": len({server["name"] for row in found["workloads"] for server in row["servers"]}) or None,
        "machines": [{"count": count, **msgspec.structs.asdict(kind)} for kind, count in kinds.most_common()],
        "processes": found["processes"],
        "seconds": outcome.settings.seconds,
        "size_bytes": outcome.settings.size_bytes,
        "workloads": [{key: row[key] for key in _PUBLIC_KEYS} for row in found["workloads"]],
        "accelerators": found["accelerators"],
    }


def _rounded(memory_bytes: int) -> int:
    unit = 1024 * MIB if memory_bytes >= 4096 * MIB else MIB
    return round(memory_bytes / unit) * unit


def _is_from_caches(row: Mapping[str, Any]) -> bool:
    return row["fetched_percent"] is not None and row["fetched_percent"] < _FETCHED_PERCENT_MIN


def _row(step: Step, hosts: Sequence[str], by_member: Sequence[Measured]) -> dict[str, Any]:
    """The rate is that of a job, which waits for its slowest machine."""
    seconds, amount = max(1e-6, *(one.seconds for one in by_member)), sum(sum(one.amounts) for one in by_member)
    stored, rates, fetched = Counter[str](), Counter[str](), Counter[str]()
    for host, one in zip(hosts, by_member, strict=True):
        stored.update(one.stored)
        rates.update({host: round(sum(one.amounts) * step.unit_bytes / max(1e-6, one.seconds))})
        fetched[host] = max(fetched[host], one.fetched_bytes or 0)  # members on one host share its mount
    size_bytes, is_known = round(amount * step.unit_bytes), all(one.fetched_bytes is not None for one in by_member)
    total = stored.total()
    return {
        "name": step.name,
        "title": step.title,
        "took_ms": round(1000 * seconds),
        "size_bytes": size_bytes,
        "bytes_per_s": round(size_bytes / seconds),
        "files_per_s": round(amount / seconds, 1) if step.unit == "files" else None,
        "fetched_percent": min(100, round(100 * fetched.total() / size_bytes)) if is_known else None,
        "hosts": [{"name": host, "bytes_per_s": rate} for host, rate in rates.items()],
        "servers": [
            {"name": server, "stored_percent": round(100 * stored[server] / total, 1)}
            for server in sorted(stored)
            if total
        ],
    }


def show(report: Mapping[str, Any]) -> None:
    """Print what :func:`as_json` returns: first all that has names, then the part that can be published."""
    rows, hosts = report["workloads"], len(report["hosts"])
    where = f"{hosts} machines" if hosts > 1 else report["hosts"][0]
    print_line(f"{report['directory']} ({report['filesystem']}) on {where}")
    if hosts > 1:
        print_line()
        print_table(["workload", "slowest machine"], [[row["title"], _slowest(row)] for row in rows])
    _show_servers([row for row in rows if row["servers"]])
    print_line()
    print_line("The rest names no host, path or user. To publish it, add your servers, disks, network and copies.")
    print_line()
    _show_setup(report["public"])
    print_line()
    _show_results(report["public"])


def _show_setup(public: Mapping[str, Any]) -> None:
    servers = f", chunkservers: {public['chunkservers']}" if public["chunkservers"] else ""
    print_line(f"shoal bench {public['release']}, {public['date']}, on {public['filesystem']}{servers}")
    for kind in public["machines"]:
        link = f", {kind['link_mbit_per_s'] / 1000:g} Gbit/s" if kind["link_mbit_per_s"] else ""
        memory = f"{size(kind['memory_bytes'])}{link}"
        print_line(f"{kind['count']} x {kind['processor']}, {kind['cores']} cores, {memory}, Linux {kind['kernel']}")
    limits = f"--seconds {public['seconds']:g}, --size {size(public['size_bytes'])}"
    print_line(f"{public['processes']} processes in all, {limits}")


def _show_results(public: Mapping[str, Any]) -> None:
    rows = public["workloads"]
    table = [_cells(row) for row in rows]
    columns = [title for title in table[0] if any(cells[title] != "-" for cells in table)]
    print_table(columns, [[cells[title] for title in columns] for cells in table])
    print_line()
    for job in public["accelerators"]:
        print_line(_verdict(job))
    for name, row in ((job.name, row) for job in JOBS for row in rows if row["name"] == job.step):
        if _is_from_caches(row):
            cached = f"{100 - row['fetched_percent']} % of its reads came from caches"
            print_line(f"No estimate for {name}: {cached}. Raise --size and --seconds.")
    print_line("All bytes that were read were correct.")
    if sum(kind["count"] for kind in public["machines"]) == 1:
        print_line("One machine reads only what it wrote itself. To measure sharing, run this on several at once.")
    if any(row["took_ms"] < 1000 * _SHORT_S for row in rows):
        print_line(f"A workload that takes under {_SHORT_S:g} s says little: raise --size or --seconds.")


def _verdict(job: Mapping[str, Any]) -> str:
    fed, needed = job["fed"], f"{size(job['bytes_per_s'])}/s"
    if fed >= 1:
        return f"This would feed {fed:,.1f} H100 accelerators that train {job['job']} ({needed} each)."
    part = f"{int(100 * fed)} %" if fed >= 0.01 else "under 1 %"
    return f"This is {part} of what one H100 accelerator needs to train {job['job']} ({needed})."


def _slowest(row: Mapping[str, Any]) -> str:
    slowest = min(row["hosts"], key=lambda host: host["bytes_per_s"])
    return f"{slowest['name']}: {size(slowest['bytes_per_s'])}/s"


def _cells(row: Mapping[str, Any]) -> dict[str, str]:
    return {
        "workload": row["title"],
        "speed": f"{size(row['bytes_per_s'])}/s",
        "files/s": "-" if row["files_per_s"] is None else f"{row['files_per_s']:,.0f}",
        "time": f"{row['took_ms'] / 1000:.1f} s",
        "from servers": "-" if row["fetched_percent"] is None else f"{row['fetched_percent']} %",
    }


def _show_servers(rows: Sequence[Mapping[str, Any]]) -> None:
    """Print each server's share; of many servers, only the largest and the smallest shares."""
    shares = [{one["name"]: one["stored_percent"] for one in row["servers"]} for row in rows]
    names = sorted({name for share in shares for name in share})
    if not names:
        return
    hidden = len(names) - _SERVERS_SHOWN_MAX
    if hidden > 0:
        names.sort(key=lambda name: -sum(share.get(name, 0) for share in shares))
        del names[_SERVERS_SHOWN_MAX // 2 : -_SERVERS_SHOWN_MAX // 2]
    print_line()
    print_table(
        ["share of server", *(row["name"].replace("_", " ").removesuffix(" save") for row in rows)],
        [[name, *(f"{share.get(name, 0):.1f} %" for share in shares)] for name in names],
    )
    if hidden > 0:
        print_line(f"{hidden} more are between these: --json has all.")
