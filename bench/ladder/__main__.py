"""Measure directories against each other: the same work, in the same run, on the same machine.

    python -m bench ladder [NAME=]DIR [[NAME=]DIR...] [--only WORD...] [--files N] [--rounds N] [--json FILE] [--png
    FILE] ...

The first directory is what the others are compared with: give one of the local filesystem. Each further one is any
mounted filesystem. The rounds are interleaved (A, B, A, B ...) and the best round of each counts, because other work on
the machine only ever makes things slower.

What is read is verified. "cold" means that the kernel's caches were dropped before (needs root; said otherwise), and
that the filesystem's client was restarted if `--restart NAME=COMMAND` says how. `--pids NAME=PID,PID` names its
processes, whose memory is printed. Processor time is that of the whole machine, so nothing else should run.
"""

import argparse
import contextlib
import dataclasses
import json
import platform
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.ladder import report, workloads
from bench.ladder.load import Measured
from bench.ladder.place import Place, is_cold_possible, parsed


@contextlib.contextmanager
def workspace(parent: Path) -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="bench-", dir=parent))
    try:
        yield path
    finally:
        shutil.rmtree(path)


def measure(places: list[Place], arguments: argparse.Namespace) -> list[report.Row]:
    sizes = workloads.Sizes(
        arguments.files, arguments.listed, arguments.large_mib, arguments.checkpoint_mib, arguments.procs
    )
    chosen = [
        workload
        for workload in workloads.ladder(arguments.procs)
        if not arguments.only or any(word in workload.name for word in arguments.only)
    ]
    best: dict[tuple[str, str], Measured] = {}
    memory: dict[tuple[str, str], float | None] = {}
    for round_ in range(arguments.rounds):
        for place in places:
            with workspace(place.path) as root:
                tree = workloads.Tree(place, root, sizes, round_)
                for workload in chosen:
                    measured = workloads.run(workload, tree)
                    key = (workload.name, place.name)
                    if key not in best or measured.per_s > best[key].per_s:
                        best[key], memory[key] = measured, place.resident_mib()
                    print(f"{place.name}: {workload.name}: {measured.per_s:,.1f} {workload.unit}", file=sys.stderr)
    rows = []
    for workload in chosen:
        reference = best[workload.name, places[0].name].per_s
        for place in places:
            found = best[workload.name, place.name]
            rows.append(
                report.Row(
                    workload.name,
                    workload.unit,
                    place.name,
                    found.per_s,
                    found.per_s / reference,
                    found.percentile_ms(0.5),
                    found.percentile_ms(0.99),
                    found.cpu_s / found.amount * 1000,
                    memory[workload.name, place.name],
                )
            )
    return rows


def assigned(pairs: list[str], option: str, names: set[str]) -> dict[str, str]:
    found = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or name not in names:
            sys.exit(f"bench: {option} {pair}: expected NAME=..., with NAME one of {', '.join(sorted(names))}")
        found[name] = value
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directories", nargs="+", metavar="[NAME=]DIR")
    parser.add_argument(
        "--only", nargs="*", default=[], metavar="WORD", help="workloads with one of these in their name"
    )
    parser.add_argument("--files", type=int, default=2000)
    parser.add_argument("--listed", type=int, default=20_000, help="entries of the directory that is listed")
    parser.add_argument("--large-mib", type=int, default=1024)
    parser.add_argument("--checkpoint-mib", type=int, default=512)
    parser.add_argument("--procs", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--restart", action="append", default=[], metavar="NAME=COMMAND")
    parser.add_argument("--pids", action="append", default=[], metavar="NAME=PID,PID")
    parser.add_argument("--json", type=Path, help="write the figures there")
    parser.add_argument("--png", type=Path, help="draw them there")
    arguments = parser.parse_args()
    try:
        places = [parsed(argument) for argument in arguments.directories]
        names = {place.name for place in places}
        restarts = assigned(arguments.restart, "--restart", names)
        pids = {
            name: tuple(map(int, text.split(","))) for name, text in assigned(arguments.pids, "--pids", names).items()
        }
    except ValueError as error:
        sys.exit(f"bench: {error}")
    places = [dataclasses.replace(p, restart=restarts.get(p.name, ""), pids=pids.get(p.name, ())) for p in places]
    rows = measure(places, arguments)
    title = f"{arguments.files} files, {arguments.procs} processes, best of {arguments.rounds}; {platform.node()}"
    print(title if is_cold_possible() else f"{title}; not root: nothing is cold")
    print(report.table(rows))
    if len(places) > 1:
        print("\n" + report.bars(rows))
    if arguments.json:
        content = {"arguments": vars(arguments), "rows": report.as_json(rows)}
        arguments.json.write_text(json.dumps(content, default=str, indent=1), encoding="utf-8")
    if arguments.png:
        report.picture(rows, arguments.png, title)


if __name__ == "__main__":
    main()
