"""What a large cluster costs the leader's thread: real metadata nodes, invented chunkservers and mounts.

The cluster is founded, loses its power, is mounted, rests, and loses its leader, a disk, a server and a rack
(tests/harness/scale/story.py). For each stage: how long it took, how many Raft terms began, and the processor time of
the leader's thread in percent of that time, in all and by kind. What no kind has is receiving, sending and Raft.
"Asked": status, df and lookups. In brackets: the longest single call, or turn of the loop, in ms. MiB: the leader's
memory, without the pages of its store. "Stall": its longest turn with all waits for disks and processors, in ms.
This is done at a tenth of the size, and at all of it.

With --day, the stages are the routine work of a large job (tests/harness/scale/day.py), on a store that is larger than
the nodes' memory. The last column has the waits of a quiet client in ms: the median, the 99th percentile, the longest.
"""

import argparse
import gc
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trio

from harness.scale import shards
from harness.scale.day import Day
from harness.scale.node import KINDS
from harness.scale.peers import DISKS_PER_SERVER
from harness.scale.story import HOLD_S, Size, Stage, Story, run_stages

OPTIONAL = (
    "dump",
    "fsck",
    "founding",
    "mounting",
    "rest",
    "failover",
    "dead_disk",
    "dead_server",
    "rack_returns",
    "second_pool",
)
STARTS = ("founding", "power cut", "mounting")
# This process has the connections of all peers. A look at all their objects would stop the heartbeats for seconds.
COLLECTOR_THRESHOLDS = 50_000, 5, 1_000


def show(stage: Stage) -> None:
    measured = stage.measured

    def cell(spent_s: float, kind: str) -> str:
        return f"{100 * spent_s / measured['wall_s']:.1f} ({1000 * measured['longest_s'].get(kind, 0):.0f})".rjust(12)

    kinds = "".join(cell(measured["spent_s"].get(kind, 0), kind) for kind in KINDS)
    head = f"{stage.name:13}{measured['wall_s']:6.0f}{stage.terms:6}{measured['memory_bytes'] >> 20:6}"
    waits = sorted(stage.waits_s)
    quiet = "".join(f"{1000 * waits[round((len(waits) - 1) * share)]:6.0f}" for share in (0.5, 0.99, 1) if waits)
    print(
        f"{head}{cell(measured['busy_s'], 'turns')}{kinds}{1000 * measured['longest_s'].get('stalls', 0):12.0f}{quiet}",
        flush=True,
    )
    if stage.copied_bytes_per_s:
        print(f"{'':13}orders for {stage.copied_bytes_per_s / 2**30:.1f} GiB/s", flush=True)


def sum_up(stages: list[Stage]) -> None:
    """Print the worst figures of the stages beside their aims.

    The first leaves out the starts, where everything registers, which is asked for.
    """
    running = [stage for stage in stages if stage.name not in STARTS]
    for what, aim, figure, among in (
        ("busy with what nobody asked for", "20 %", unasked_percent, running),
        ("longest decision", "20 ms", lambda stage: 1000 * stage.measured["longest_s"].get("decisions", 0), stages),
    ):
        if worst := max(among, key=figure, default=None):
            print(f"{what}: {figure(worst):.1f} {aim.split()[1]} in {worst.name}; the aim is below {aim}")
    print(f"the store has {stages[-1].store_bytes >> 20} MiB")
    if routine := [stage for stage in running if stage.waits_s and stage.name != "failover"]:
        wait_s, name = max((max(stage.waits_s), stage.name) for stage in routine)
        terms = sum(stage.terms for stage in routine)
        print(
            f"routine work: {terms} elections; longest wait {1000 * wait_s:.0f} ms in {name}; the aim is below 250 ms"
        )
    if held := [stage for stage in stages if stage.name == "hold"]:
        first, last = (stage.measured["memory_bytes"] >> 20 for stage in (held[0], held[-1]))
        held_s, terms = sum(stage.measured["wall_s"] for stage in held), sum(stage.terms for stage in held)
        print(f"held for {held_s:.0f} s: {terms} elections; the leader's memory went from {first} to {last} MiB")


def unasked_percent(stage: Stage) -> float:
    measured = stage.measured
    return float(100 * (measured["busy_s"] - measured["spent_s"].get("asked", 0)) / measured["wall_s"])


@contextmanager
def directory_of_run(within: Path | None, *, is_fixed: bool) -> Iterator[Path]:
    """A store names the sockets of its nodes, so one that is kept needs the same directory again."""
    directory = within / "running" if within and is_fixed else Path(tempfile.mkdtemp(dir=within))
    directory.mkdir(exist_ok=not is_fixed)
    try:
        yield directory
    finally:
        shutil.rmtree(directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--servers", type=int, default=200, help=f"of {DISKS_PER_SERVER} disks each")
    parser.add_argument("--mounts", type=int, default=1_000)
    parser.add_argument("--files", type=int, default=1_000_000, help="of one chunk; 10^7 take 7 GB on each node")
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), default=3)
    parser.add_argument("--percent", type=int, nargs="+", default=(10, 100), help="of the size, one run for each")
    parser.add_argument("--patience", type=float, default=600, metavar="SECONDS", help="for each stage")
    parser.add_argument("--skip", nargs="+", default=(), choices=OPTIONAL, metavar="STAGE", help=", ".join(OPTIONAL))
    parser.add_argument("--hold", type=float, default=0, metavar="SECONDS", help=f"then, with a line every {HOLD_S} s")
    parser.add_argument("--directory", type=Path, help="for the nodes' stores and logs")
    parser.add_argument("--keep", action="store_true", help="a filled store in the directory, for the next run")
    parser.add_argument("--day", action="store_true", help="the day of a large job, in place of --files")
    parser.add_argument("--chunks", type=int, default=10_000_000, help="in the store when the day begins")
    parser.add_argument("--ranks", type=int, default=256, help=f"of its checkpoints, of {shards.EXTENTS} chunks each")
    parser.add_argument("--memory", type=int, default=1_024, metavar="MIB", help="of a node in the day; 0: no limit")
    options = parser.parse_args()
    if options.day:
        options.files, options.skip = options.chunks // shards.EXTENTS, [*options.skip, "founding"]
    if options.keep and not (options.directory and "founding" in options.skip):
        parser.error("--keep needs --directory and --skip founding")
    if options.keep and (options.directory / "running").exists():
        parser.error(f"{options.directory / 'running'} exists: remove it, unless another run uses it")
    kind = Day if options.day else Story
    gc.set_threshold(*COLLECTOR_THRESHOLDS)
    for percent in options.percent:
        servers, mounts, files = (n * percent // 100 for n in (options.servers, options.mounts, options.files))
        if servers < 6 or not files:
            parser.error("the stages need 6 servers and a file")
        print(f"\n{servers * DISKS_PER_SERVER} disks, {mounts} mounts, {files} files, {options.nodes} nodes")
        print(
            f"{'':13}{'s':>6}{'terms':>6}{'MiB':>6}" + "".join(f"{one:>12}" for one in ("all", *KINDS, "stall")),
            flush=True,
        )
        kept = (
            options.directory / f"{kind.__name__.lower()}-{servers}-{files}-{options.nodes}" if options.keep else None
        )
        settings = {
            "patience_s": options.patience,
            "skipped": tuple(options.skip),
            "hold_s": options.hold,
            "kept": kept,
        }
        if options.day:
            settings |= {"ranks": max(1, options.ranks * percent // 100), "memory_bytes": options.memory << 20}
            if files <= 2 * settings["ranks"]:
                parser.error("the day needs more --chunks than two checkpoints have")
        with directory_of_run(options.directory, is_fixed=options.keep) as directory:
            sum_up(trio.run(run_stages, directory, Size(servers, mounts, files, options.nodes, **settings), show, kind))


if __name__ == "__main__":
    main()
