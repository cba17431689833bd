"""Reads and writes of a training node on shoalfs, MooseFS and a local disk, with the processor time of each process.

The systems take turns. Each is set up afresh in network namespaces, with the mount on another host than the servers,
and is removed afterwards. shoalfs uses TLS; MooseFS does not. Before a cold row the filesystem is mounted again, and
the page cache of this machine is emptied. Rows that write without a sync end at the last close. Needs root.
"""

import argparse
import importlib.util
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.peers import interpreter_lock, report, workloads
from bench.peers.hosts import Failed, Host, open_hosts
from bench.peers.systems import MooseFS, Shoalfs, System
from bench.peers.workloads import Row

PROGRAM = "python -m bench peers"
Maker = Callable[[list[Host]], System]


def parse() -> argparse.Namespace:
    listing = "\n".join(f"  {key:<12} {row.title}" for key, row in workloads.rows(1, Path()).items())
    parser = argparse.ArgumentParser(
        PROGRAM, description=__doc__, epilog=f"rows:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, names = parser.add_argument, partial(str.split, sep=",")
    add("--only", type=names, metavar="ROW,...", help="these rows, and those that write their files")
    add("--systems", type=names, default="shoalfs,moosefs,local", metavar="NAME,...", help="default: %(default)s")
    add("--shoal", action="append", default=[], metavar="NAME=PATH", help="a further column: VENV/bin/shoal")
    add("--scale", type=float, default=1.0, help="times the files; below 1 also times the size of large ones")
    add("--copies", type=int, default=1, choices=range(1, 9), metavar="N", help="each on a host of its own; default: 1")
    add("--seconds", type=float, default=10.0, help="epochs, random reads and appends end after this; default: 10")
    add("--rounds", type=int, default=1, help="turns of each system; default: 1")
    add("--options", default="", metavar="OPTION,...", help="of the mounts of shoalfs")
    add("--directory", type=Path, default="/var/tmp", help="on the disk to use; default: %(default)s")
    add("--profile", type=Path, metavar="DIR", help="sample shoalfs with perf(1), and keep the samples there")
    add("--lock", action="store_true", help="also measure the time under the interpreter's lock, which slows it a bit")
    add("--json", type=Path, metavar="FILE", help="also write all results there")
    arguments = parser.parse_args()
    if not all(0 < value < 1e6 for value in (arguments.scale, arguments.seconds, arguments.rounds)):
        parser.error("--scale, --seconds and --rounds must be above 0 and below a million")
    return arguments


def chosen_systems(arguments: argparse.Namespace) -> dict[str, Maker]:
    own = partial(Shoalfs, Path(sys.executable).with_name("shoal"), arguments.options)
    known = {"shoalfs": own, "moosefs": MooseFS, "local": System}
    if unknown := set(arguments.systems) - known.keys():
        raise Failed(f"--systems: {min(unknown)}: choose from {', '.join(known)}")
    if "moosefs" in arguments.systems and not all(map(shutil.which, MooseFS.TOOLS)):
        raise Failed(f"MooseFS is missing: apt install {MooseFS.PACKAGES}, or use --systems shoalfs,local")
    systems = {name: known[name] for name in arguments.systems}
    for name, _, path in (one.partition("=") for one in arguments.shoal):
        if name in systems or not os.path.isfile(path):
            raise Failed(f"--shoal {name}={path}: give a new name, and the path of `shoal` in a virtual environment")
        systems[name] = partial(Shoalfs, Path(path).absolute(), arguments.options)
    return systems


def chosen_rows(arguments: argparse.Namespace, archive: Path) -> dict[str, Row]:
    rows = workloads.rows(arguments.scale, archive)
    wanted = set(arguments.only or rows)
    if unknown := wanted - rows.keys():
        raise Failed(f"--only: {min(unknown)}: choose from {', '.join(rows)}")
    wanted.update(*(rows[key].needs for key in wanted))
    if "loader" in wanted and importlib.util.find_spec("torch") is None:
        print("the row `loader` is left out: it needs PyTorch", file=sys.stderr)
        wanted.remove("loader")
    if "untar" in wanted:
        workloads.pack_standard_library(archive)
    return {key: row for key, row in rows.items() if key in wanted}


@contextmanager
def running(make: Maker, directory: str, copies: int) -> Iterator[System]:
    with TemporaryDirectory(dir=directory) as root, open_hosts(Path(root), 1 + copies) as hosts:
        system = make(hosts)
        try:
            system.start()
            system.mount()
            yield system
        finally:
            system.detach()


def main() -> None:
    arguments = parse()
    if os.geteuid():
        raise Failed("network namespaces and a cold page cache need root: use sudo")
    if arguments.profile and not shutil.which("perf"):
        raise Failed("--profile: perf is missing: apt install linux-perf")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    systems, results = chosen_systems(arguments), {}
    with TemporaryDirectory(prefix="peers-", dir=arguments.directory.resolve()) as directory:
        rows = chosen_rows(arguments, Path(directory, "tree.tar"))
        if arguments.lock:
            os.environ.update(interpreter_lock.preloading(Path(directory)))
        for name, make in [*systems.items()] * arguments.rounds:
            with running(make, directory, arguments.copies) as system:
                for key, row in rows.items():
                    if isinstance(system, Shoalfs) or not row.is_for_shoalfs_only:
                        is_sampled = arguments.profile and isinstance(system, Shoalfs)
                        samples = arguments.profile / f"{name}-{key}.data" if is_sampled else None
                        result = workloads.measure(system, row, arguments.seconds, samples)
                        results.setdefault(key, {}).setdefault(name, []).append(result)
                        value = report.number(report.value_of(row, result))
                        print(f"{name}: {key}: {value} {report.unit_of(row)}", file=sys.stderr)
    print(report.tables(rows, [*systems], {key: results[key] for key in rows if key in results}))
    if arguments.json:
        settings = {key: getattr(arguments, key) for key in ("scale", "copies", "seconds", "options")}
        arguments.json.write_text(report.as_json(rows, results, settings))


if __name__ == "__main__":
    try:
        main()
    except (Failed, OSError) as error:
        sys.exit(f"{PROGRAM}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
