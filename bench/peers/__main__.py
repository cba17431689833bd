"""The work of a training cluster on shoalfs, MooseFS, CephFS and a local disk, with each process's CPU time.

The systems take turns. Each is set up in network namespaces, with mounts on other hosts than the servers, and is
removed afterwards. shoalfs uses TLS; the peers do not. Before a cold row, mounts that have seen its files are mounted
again; in the tables of reads the page cache of this machine is emptied, too. The set-up needs root; the programs run
as an ordinary user, except those of the Python client. A row that fails or hangs is reported, the others go on, and the
exit status is 1.
"""

import argparse
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.peers import programs, report, together
from bench.peers.cephfs import CephFS
from bench.peers.devices import DEVICES
from bench.peers.hosts import Failed
from bench.peers.measuring import FROM_DISKS, USER, Hung, measure
from bench.peers.rows import TABLES, Row, Rows, Training, rows
from bench.peers.systems import (
    CONFIGURATIONS,
    Configuration,
    Local,
    MooseFS,
    PassThrough,
    Roles,
    Shoalfs,
    System,
    running,
)
from bench.peers.turns import turns

PROGRAM = "python -m bench peers"
CHANGES = ("servers", "copies", "mounts", "mbit", "delay_ms")
SETTINGS = ("scale", "seconds", "rounds", "options", *CHANGES, *Training._fields)
RESTARTS_MAX = 1  # of the mounts of one system, so that it cannot use up the time of the others
PEERS = {"moosefs": MooseFS, "cephfs": CephFS, "bindfs": PassThrough}
Maker = Callable[[Roles], System]


def parse() -> argparse.Namespace:
    listing, known = [], rows(1, Path(), {}, job := Training())
    for table, title in TABLES.items():
        listing += [
            f"\n{table}: {title}",
            *(f"  {key:<24} {row.title} {row.variant}" for key, row in known.items() if row.table == table),
        ]
    parser = argparse.ArgumentParser(
        PROGRAM, description=__doc__, epilog="\n".join(listing), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, names = parser.add_argument, partial(str.split, sep=",")
    add("--only", type=names, default="node", metavar="NAME,...", help="tables, rows, or patterns; default: node")
    add(
        "--systems",
        type=names,
        default="shoalfs,moosefs,local",
        metavar="NAME,...",
        help=f"default: %(default)s; also cephfs, bindfs, and variants of shoalfs: {', '.join(CONFIGURATIONS)}",
    )
    add("--shoal", action="append", default=[], metavar="NAME=PATH", help="a further column: VENV/bin/shoal")
    add("--python", type=os.path.abspath, metavar="PATH", help="VENV/bin/python, with bench/peers/outside.txt")
    add("--scale", type=float, default=1.0, help="times the files, and the size of large ones")
    add("--seconds", type=float, default=1.0, help="for a row without a fixed amount of work; default: 1")
    add("--rounds", type=int, default=1, help="turns of each system; from 3 on, a cell that varies gets two more")
    add("--timeout", type=float, default=600, metavar="SECONDS", help="a row that takes longer fails; default: 600")
    add("--stop-after", type=float, default=math.inf, metavar="SECONDS", help="rows that have not ended by then fail")
    add("--servers", type=int, choices=range(1, 65), metavar="N", help="instead of the table's, as the next four")
    add("--copies", metavar="N|K+M")
    add("--mounts", type=int, choices=range(1, 65), metavar="N")
    add("--mbit", type=float, help="of each server's link; 0: no limit")
    add("--delay-ms", type=float, metavar="MS", help="added to each round trip of a mount")
    add("--options", default="", metavar="OPTION,...", help="of the mounts of shoalfs")
    add("--device", choices=DEVICES, help="of the tensors in the tables checkpoints and gpu; default: %(default)s")
    add("--ranks", type=int, choices=range(1, 65), metavar="N", help="that save together there; default: %(default)s")
    add("--workers", type=int, choices=range(1, 257), metavar="N", help="of their loader; default: %(default)s")
    parser.set_defaults(**job._asdict())
    add("--directory", type=Path, default="/var/tmp", help="on the disk to use; default: %(default)s")
    add("--json", type=Path, metavar="FILE", help="also write the results there")
    arguments = parser.parse_args()
    if not all(0 < value < 1e6 for value in (arguments.scale, arguments.seconds, arguments.rounds, arguments.timeout)):
        parser.error("--scale, --seconds, --rounds and --timeout must be above 0 and below a million")
    if not all(0 <= (value or 0) < 1e6 for value in (arguments.mbit, arguments.delay_ms)):
        parser.error("--mbit and --delay-ms must be from 0 to a million")
    if not re.fullmatch(r"[1-8]|[1-9]\d?\+[1-8]", arguments.copies or "1"):
        parser.error("--copies must be from 1 to 8, or like 4+2")
    return arguments


def chosen_systems(arguments: argparse.Namespace) -> dict[str, Maker]:
    shoal = Path(sys.executable).with_name("shoal")
    known = {name: partial(Shoalfs, shoal, one, arguments.options) for name, one in CONFIGURATIONS.items()}
    known |= PEERS | {"local": Local}
    if unknown := set(arguments.systems) - known.keys():
        raise Failed(f"--systems: {min(unknown)}: choose from {', '.join(known)}")
    for name, peer in PEERS.items():
        if name in arguments.systems and not all(map(shutil.which, peer.TOOLS)):
            raise Failed(f"{name} is missing: apt install {peer.PACKAGES}, or leave it out of --systems")
    systems = {name: known[name] for name in arguments.systems}
    for name, _, path in (one.partition("=") for one in arguments.shoal):
        if name in known | systems or not os.path.isfile(path):
            raise Failed(f"--shoal {name}={path}: give a new name, and the path of `shoal` in a virtual environment")
        systems[name] = partial(Shoalfs, Path(path).absolute(), Configuration(), arguments.options)
    return systems


def chosen_rows(arguments: argparse.Namespace, inputs: Path) -> Rows:
    """The rows that the arguments name, with those that they need."""
    changes = {key: value for key in CHANGES if (value := vars(arguments)[key]) is not None}
    job = Training(*(vars(arguments)[key] for key in Training._fields))
    known, wanted = rows(arguments.scale, inputs, changes, job), set()
    for name in arguments.only:
        if not (found := {key for key, row in known.items() if name == row.table or fnmatchcase(key, name)}):
            raise Failed(f"--only: {name}: no such table or row: --help lists them")
        wanted |= found
    for key, row in reversed(known.items()):
        if key in wanted:
            wanted.update(row.needs)
            if row.is_outside and not os.path.isfile(arguments.python or ""):
                raise Failed(f"{key}: it runs an outside program: install bench/peers/outside.txt, and use --python")
            if row.setup.width > row.setup.servers or row.mounts > row.setup.mounts:
                raise Failed(f"{key}: too few servers for the copies, or too few mounts: raise --servers or --mounts")
    return {key: row for key, row in known.items() if key in wanted}


def can_run(name: str, row: Row) -> bool:
    if row.is_direct:
        return name not in (*PEERS, "local", "squash")
    if name == "cephfs" and row.program is together.common_log:
        return False  # with ceph-fuse, lines are missing after simultaneous appends
    if name == "cephfs" and row.table == "node":
        return (row.arguments.get("kib") == 110 and not row.memory_mib) or row.unit == "MiB"  # the rest takes too long
    if name == "moosefs" and row.memory_mib:
        return False  # its chunkserver outgrows the limit, and is killed
    if name in ("moosefs", "cephfs"):
        return not row.setup.is_coded and row.table not in ("options", "million", "eviction", "node_cache")
    if name == "bindfs":
        return row.table == "node"
    return name != "local" or (row.table in ("programs", *FROM_DISKS) and row.table != "node_cache")


class Run:
    def __init__(self, arguments: argparse.Namespace, directory: Path) -> None:
        self.arguments, self.directory = arguments, directory
        self.end_s = time.monotonic() + arguments.stop_after
        self.systems = chosen_systems(arguments)
        self.peers = {name: peer.version() for name, peer in PEERS.items() if name in self.systems}
        self.rows = chosen_rows(arguments, directory / "inputs")
        self.results: report.Results = {key: {} for key in self.rows}
        self.failures: report.Failures = {}

    def measure_all(self) -> None:
        """Rows with the same servers share a cluster. A command is not undone, so its rows get their own."""
        if any(row.table == "programs" for row in self.rows.values()):
            programs.make_inputs(self.directory / "inputs", self.arguments.scale, USER)
        clusters: dict[tuple[int, str], Rows] = {}
        for key, row in self.rows.items():
            clusters.setdefault((row.setup.servers, row.setup.command), {})[key] = row
        for chosen in clusters.values():
            with ExitStack() as stack:
                self._take_turns(self._set_up(chosen, stack), chosen)

    def _set_up(self, chosen: Rows, stack: ExitStack) -> dict[str, System | str]:
        """Start the systems. Returns each one, or why it does not run."""

        def start(name: str) -> System | str:
            if time.monotonic() > self.end_s:
                return "no time was left"
            try:
                return stack.enter_context(running(self.systems[name], self.directory, *setups))
            except (Failed, OSError) as error:
                return f"the set-up has failed: {error}"

        setups = [row.setup for row in chosen.values()]
        names = [name for name in self.systems if any(can_run(name, row) for row in chosen.values())]
        with ThreadPoolExecutor(3) as threads:
            return dict(zip(names, threads.map(start, names), strict=True))

    def _take_turns(self, systems: dict[str, System | str], chosen: Rows) -> None:
        """Row by row, so that the systems meet a machine of the same speed: that of a virtual one changes by half."""
        setups, restarts = [*dict.fromkeys(row.setup for row in chosen.values())], Counter()
        for number, key, name in turns(chosen, [*systems], self.arguments.rounds, self.results):
            if not can_run(name, row := chosen[key]):
                continue
            is_kept = row.is_input or any(chosen[need].is_input for need in row.needs)
            first = chosen[row.needs[0]] if row.needs else row  # it has made the files
            directory = row.table if is_kept else f"round{number}-{setups.index(first.setup)}"
            system, left_s = systems[name], self.end_s - time.monotonic()
            if isinstance(system, str) or left_s <= 0:
                self._fail(key, name, system if left_s > 0 else "no time was left")
            elif missing := [need for need in row.needs if (need, name) in self.failures]:
                self._fail(key, name, f"it needs {missing[0]}")
            elif not self._measure(name, system, key, directory, left_s):
                restarts[name] += 1
                can_restart = restarts[name] <= RESTARTS_MAX and time.monotonic() < self.end_s
                systems[name] = _restarted(system) if can_restart else "its mounts have failed twice"

    def _measure(self, name: str, system: System, key: str, directory: str, left_s: float) -> bool:
        """Returns whether the mounts still work."""
        row = self.rows[key]
        try:
            result = measure(system, key, row, self.arguments.seconds, directory, min(self.arguments.timeout, left_s))
        except (Failed, OSError) as error:
            self._fail(key, name, str(error))
            return not isinstance(error, Hung) and all(
                os.path.ismount(host.disk) or name == "local" for host in system.clients
            )
        self.results[key].setdefault(name, []).append(result)
        self._report(key, name, report.progress(row, result))
        return True

    def _fail(self, key: str, name: str, why: str) -> None:
        self.failures[key, name] = why
        self._report(key, name, f"failed: {why}")

    def _report(self, key: str, name: str, outcome: str) -> None:
        """Print a row's outcome, and save all results so far, so that a run that is interrupted leaves them."""
        print(f"{time.strftime('%X')} {name}: {key}: {outcome}", file=sys.stderr)
        if self.arguments.json:
            settings = {key: vars(self.arguments)[key] for key in SETTINGS}
            self.arguments.json.write_text(report.as_json(self.rows, self.results, self.failures, settings, self.peers))


def _restarted(system: System) -> System | str:
    """Kill the system's clients and mount it again. Returns the system, or why it has no mounts."""
    try:
        system.kill_clients()
        system.detach()
        system.mount()
    except (Failed, OSError) as error:
        return f"it could not be mounted again: {error}"
    return system


def main() -> int:
    arguments = parse()
    if os.geteuid():
        raise Failed("network namespaces and a cold page cache need root: use sudo")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.umask(0o022)
    System.outside_python = arguments.python
    with TemporaryDirectory(prefix="peers-", dir=arguments.directory.resolve()) as directory:
        os.chmod(directory, 0o711)  # the programs' user reads its inputs there
        run = Run(arguments, Path(directory))
        run.measure_all()
    if not run.failures and not any(run.results.values()):
        raise Failed("none of these systems can run these rows: choose others with --systems")
    print(report.tables(run.rows, [*run.systems], run.results, run.failures))
    for (key, name), why in run.failures.items():
        print(f"{PROGRAM}: {name}: {key}: {why}", file=sys.stderr)
    return int(bool(run.failures))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (Failed, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"{PROGRAM}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
