"""How many GiB of checkpoints, and how many files of 110 KiB, a saturated leader commits in a second. Needs FUSE.

First a real mount writes, and its requests to the leader are recorded: of eight writers with a shard each, and of one
writer of small files; with and without a quota. Recordings are kept by release: remove them after changing the mount.
Then simulated mounts repeat these requests, each one at a time, for pools on 240 simulated disks. No data moves.
The metadata nodes are real, with TLS on loopback. Rates are by the CPU time of the leader's thread, and by the clock.
"""

import argparse
import itertools
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import msgspec
from bench.commits.recording import GIB, Job, Request, lengths_in, record
from bench.commits.replay import POOLS, Cluster, Result, deal

from harness.programs import ROOT
from shoalfs.base.limits import KIB, MIB

SMALL_BYTES = 110 * KIB


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shoal", type=Path, default=Path(sys.executable).with_name("shoal"), help="to measure")
    parser.add_argument("--against", type=Path, metavar="SHOAL", help="the command of another installation")
    parser.add_argument("--jobs", nargs="+", choices=("shards", "files"), default=("shards", "files"))
    parser.add_argument("--quota", nargs="+", choices=("no", "yes"), default=("no", "yes"))
    parser.add_argument("--pools", nargs="+", choices=POOLS, default=POOLS)
    parser.add_argument("--shard-mib", type=int, default=4_096)
    parser.add_argument("--servers", type=int, choices=range(1, 9), default=1, help="real ones, for recording")
    parser.add_argument("--mounts", type=int, default=128)
    parser.add_argument("--chunks", type=int, default=128, help="that each mount commits at least; up to 2,000")
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), default=1)
    parser.add_argument("--record-only", action="store_true")
    parser.add_argument("--recordings", type=Path, default=ROOT / ".shoal/commits", help="where they are kept")
    parser.add_argument("--directory", type=Path, default="/var/tmp", help="for the shards, and the nodes' stores")
    options = parser.parse_args()
    if min(options.shard_mib, options.mounts, options.chunks) < 1 or options.chunks > 2_000:
        parser.error("--shard-mib, --mounts and --chunks must be at least 1, and --chunks at most 2,000")
    return options


def recording_of(shoal: Path, release: str, job: Job, options: argparse.Namespace) -> list[Request]:
    name = f"{release}-{job.files}x{job.file_bytes // KIB}KiB-on-{job.servers}{'-quota' * job.has_quota}"
    path = options.recordings / f"{name}.json"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.encode(record(shoal, job, options.directory)))
    requests = msgspec.json.decode(path.read_bytes(), type=list[Request])
    commands = sum(len(request.commands) for request in requests)
    print(f"{path.name}: {len(requests)} requests, {commands} commands, {len(lengths_in(requests))} chunks", flush=True)
    return requests


def show(title: str, job: Job, results: list[Result]) -> None:
    unit, unit_bytes = ("file", SMALL_BYTES) if job.file_bytes == SMALL_BYTES else ("GiB", GIB)
    counts = [(one.written_bytes / unit_bytes, one) for one in results]
    rows = {
        f"{unit}/s of the thread": [count / one.thread_s for count, one in counts],
        f"{unit}/s by the clock": [count / one.wall_s for count, one in counts],
        f"metadata, bytes/{unit}": [one.store_bytes / count for count, one in counts],
    }
    print(f"{title:32}{'this':>8}" + f"{'other':>8}{'ratio':>8}" * (len(results) - 1))
    for name, (this, *others) in rows.items():
        print(f"  {name:30}{this:8.0f}" + "".join(f"{other:8.0f}{this / (other or 1):8.2f}" for other in others))


def main() -> None:
    options = parse()
    sizes = {"shards": (8, 8, options.shard_mib * MIB), "files": (1, 8_000, SMALL_BYTES)}
    jobs = {
        name + ", quota" * (quota == "yes"): Job(*sizes[name], quota == "yes", options.servers)
        for name, quota in itertools.product(options.jobs, options.quota)
    }
    results = {case: [] for case in itertools.product(jobs, options.pools) if not options.record_only}
    for shoal in filter(None, [options.shoal, options.against]):
        release = subprocess.check_output([shoal, "--version"], text=True).split()[1]
        recordings = {name: recording_of(shoal, release, job, options) for name, job in jobs.items()}
        if options.record_only:
            continue
        with ExitStack() as stack:
            root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
            cluster = Cluster(stack, shoal, root, options.nodes)
            for (name, pool), found in results.items():
                shares = deal(recordings[name], options.mounts, options.chunks)
                found.append(cluster.replay(shares, POOLS[pool], has_quota=jobs[name].has_quota))
    for (name, pool), found in results.items():
        show(f"{name}, {pool}", jobs[name], found)


if __name__ == "__main__":
    main()
