"""The work of a training cluster on shoalfs, MooseFS and a local disk, with the processor time of each process.

The systems take turns. Each is set up in network namespaces, with mounts on other hosts than the servers, and is
removed afterwards. shoalfs uses TLS; MooseFS does not. Before a cold row the filesystem is mounted again; in the table
`node` the page cache of this machine is emptied, too. The set-up needs root; the programs run as an ordinary user.
"""

import argparse
import importlib.util
import os
import re
import shutil
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from fnmatch import fnmatchcase
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.peers import interpreter_lock, report
from bench.peers.hosts import Failed
from bench.peers.measuring import measure
from bench.peers.rows import TABLES, USER, Row, Rows, pack_standard_library, rows
from bench.peers.systems import METADATA_NODES_MAX, MooseFS, Roles, Shoalfs, System, running

PROGRAM = "python -m bench peers"
REPLICATED = f"shoalfs-{METADATA_NODES_MAX}"
CHANGES = ("servers", "copies", "mounts", "mbit", "delay_ms")
Maker = Callable[[Roles], System]


def parse() -> argparse.Namespace:
    listing, known = [], rows(1, Path(), {})
    for table, title in TABLES.items():
        listing += [
            f"\n{table}: {title}",
            *(f"  {key:<20} {row.title}" for key, row in known.items() if row.table == table),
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
        help=f"default: %(default)s; {REPLICATED} has three metadata nodes",
    )
    add("--shoal", action="append", default=[], metavar="NAME=PATH", help="a further column: VENV/bin/shoal")
    add("--scale", type=float, default=1.0, help="times the files, and the size of large ones")
    add("--seconds", type=float, default=10.0, help="rows without a fixed amount of work end after this; default: 10")
    add("--rounds", type=int, default=1, help="turns of each system; default: 1")
    add("--once", type=names, default=[], metavar="NAME,...", help="tables, rows and systems that get only one turn")
    add("--alone", action="store_true", help="set each system up anew for each round, with no other beside it")
    add("--servers", type=int, choices=range(1, 65), metavar="N", help="instead of the table's, as the next four")
    add("--copies", metavar="N|K+M", help="in the table `node`, each has a server of its own")
    add("--mounts", type=int, choices=range(1, 65), metavar="N")
    add("--mbit", type=float, help="of each server's link; 0: no limit")
    add("--delay-ms", type=float, metavar="MS", help="added to each round trip of a mount")
    add("--options", default="", metavar="OPTION,...", help="of the mounts of shoalfs")
    add("--directory", type=Path, default="/var/tmp", help="on the disk to use; default: %(default)s")
    add("--profile", type=Path, metavar="DIR", help="sample shoalfs with perf(1), and keep the samples there")
    add("--lock", action="store_true", help="also measure the time under the interpreter's lock, which slows it a bit")
    add("--json", type=Path, metavar="FILE", help="also write the results there")
    arguments = parser.parse_args()
    if not all(0 < value < 1e6 for value in (arguments.scale, arguments.seconds, arguments.rounds)):
        parser.error("--scale, --seconds and --rounds must be above 0 and below a million")
    if not all(0 <= (value or 0) < 1e6 for value in (arguments.mbit, arguments.delay_ms)):
        parser.error("--mbit and --delay-ms must be from 0 to a million")
    if not re.fullmatch(r"[1-8]|[1-9]\d?\+[1-8]", arguments.copies or "1"):
        parser.error("--copies must be from 1 to 8, or like 4+2")
    return arguments


def chosen_systems(arguments: argparse.Namespace) -> dict[str, Maker]:
    own = partial(Shoalfs, Path(sys.executable).with_name("shoal"), arguments.options)
    known = {"shoalfs": own, REPLICATED: partial(own, nodes=METADATA_NODES_MAX), "moosefs": MooseFS, "local": System}
    if unknown := set(arguments.systems) - known.keys():
        raise Failed(f"--systems: {min(unknown)}: choose from {', '.join(known)}")
    if "moosefs" in arguments.systems and not all(map(shutil.which, MooseFS.TOOLS)):
        raise Failed(f"MooseFS is missing: apt install {MooseFS.PACKAGES}, or use --systems shoalfs,local")
    systems = {name: known[name] for name in arguments.systems}
    for name, _, path in (one.partition("=") for one in arguments.shoal):
        if name in known | systems or not os.path.isfile(path):
            raise Failed(f"--shoal {name}={path}: give a new name, and the path of `shoal` in a virtual environment")
        systems[name] = partial(Shoalfs, Path(path).absolute(), arguments.options)
    return systems


def chosen_rows(arguments: argparse.Namespace, archive: Path) -> tuple[Rows, set[str]]:
    """The rows to run, and those of them that only write files for others to read, which need to run once."""
    known = rows(
        arguments.scale, archive, {key: value for key in CHANGES if (value := vars(arguments)[key]) is not None}
    )
    wanted = set()
    for name in arguments.only:
        if not (found := {key for key, row in known.items() if name == row.table or fnmatchcase(key, name)}):
            raise Failed(f"--only: {name}: no such table or row: --help lists them")
        wanted |= found
    if "loader" in wanted and importlib.util.find_spec("torch") is None:
        print("the row `loader` is left out: it needs PyTorch", file=sys.stderr)
        wanted.remove("loader")
    needed = {need for key in wanted for need in known[key].needs}
    for key in wanted | needed:
        setup = known[key].setup
        if setup.width > setup.servers or (known[key].beside and setup.mounts < 2):
            raise Failed(f"{key}: too few servers for the copies, or too few mounts: raise --servers or --mounts")
    if "untar" in wanted | needed:
        pack_standard_library(archive)
    is_once = {key for key in needed if key not in wanted or known[key].is_preparation}
    is_once -= {need for key in wanted if known[key].removes for need in known[key].needs}
    if unknown := set(arguments.once) - {*known, *TABLES, *arguments.systems}:
        raise Failed(f"--once: {min(unknown)}: no such table, row or system: --help lists them")
    is_once |= {key for key, row in known.items() if {key, row.table}.intersection(arguments.once)}
    return {key: row for key, row in known.items() if key in wanted | needed}, is_once


def can_run(name: str, row: Row) -> bool:
    if name == "moosefs":
        return not (row.setup.is_coded or row.is_for_shoalfs_only)
    if name == "local":
        return not (row.setup.is_spread or row.is_for_shoalfs_only)
    return row.setup.is_spread or name != REPLICATED


class Run:
    def __init__(self, arguments: argparse.Namespace, directory: str) -> None:
        self.arguments, self.directory = arguments, directory
        self.systems = chosen_systems(arguments)
        self.rows, self.once = chosen_rows(arguments, Path(directory, "tree.tar"))
        self.results: report.Results = {key: {} for key in self.rows}

    def measure_all(self) -> None:
        """Rows with the same servers share a cluster."""
        clusters: dict[object, Rows] = {}
        for key, row in self.rows.items():
            alike = row.setup.servers, bool(row.setup.mbit), row.setup.is_spread, row.table == "scaling"
            clusters.setdefault(alike, {})[key] = row
        for chosen in clusters.values():
            self._measure_on(chosen)

    def _measure_on(self, chosen: Rows) -> None:
        """An idle MooseFS with eight servers takes a third of a core, at the highest priority, and an idle shoalfs a
        fifth. So only rows that leave the cores idle should run side by side."""
        setups = [*dict.fromkeys(row.setup for row in chosen.values())]
        own = {name: {key: row for key, row in chosen.items() if can_run(name, row)} for name in self.systems}
        once = [name for name in self.systems if own[name] and name in self.arguments.once]
        repeated = [name for name in self.systems if own[name] and name not in once]
        if self.arguments.alone:
            needed = {need for key, row in chosen.items() if key not in self.once for need in row.needs}
            again = {key: row for key, row in chosen.items() if key in needed or key not in self.once}
            plan = [([name], again if n else chosen, 1) for n in range(self.arguments.rounds) for name in repeated]
        else:
            plan = [(repeated, chosen, self.arguments.rounds)]
        for names, some, rounds in [*plan, (once, chosen, 1)]:
            with ExitStack() as stack:
                up = {name: stack.enter_context(running(self.systems[name], self.directory, *setups)) for name in names}
                self._take_turns(up, some, rounds)

    def _take_turns(self, systems: dict[str, System], chosen: Rows, rounds: int) -> None:
        """Row by row, so that the systems meet a machine of the same speed: that of a virtual one changes by half."""
        setups, links = [*dict.fromkeys(row.setup for row in chosen.values())], {}
        for number, (key, row), (name, system) in product(range(rounds), chosen.items(), systems.items()):
            if not can_run(name, row) or (number and key in self.once):
                continue
            if links.get(name) != (row.setup.mbit, row.one_is_slow):
                system.limit_links(row.setup.mbit, one_is_slow=row.one_is_slow)
                if name in links and links[name][1]:
                    system.remount()  # a mount avoids the server that was slow for up to a minute
                links[name] = row.setup.mbit, row.one_is_slow
            directory = f"round{0 if self.once.intersection(row.needs) else number}-{setups.index(row.setup)}"
            self._measure_in(directory, name, system, key)

    def _measure_in(self, directory: str, name: str, system: System, key: str) -> None:
        if not (system.point / directory).exists():
            (system.point / directory).mkdir()
            os.chown(system.point / directory, USER, USER)
            system.set_redundancy(system.point / directory, self.rows[key].setup)
        self._measure(name, system, key, directory)

    def _measure(self, name: str, system: System, key: str, directory: str) -> None:
        row, profile = self.rows[key], self.arguments.profile
        samples = profile.absolute() / f"{name}-{key}.data" if profile and isinstance(system, Shoalfs) else None
        placed = nullcontext(directory)
        if row.condition:
            (system.point / directory / key).mkdir()
            os.chown(system.point / directory / key, USER, USER)
            placed = system.under(row.condition, f"{directory}/{key}")
        with placed as place:
            result = measure(system, row, self.arguments.seconds, samples, place)
        self.results[key].setdefault(name, []).append(result)
        print(f"{name}: {key}: {report.progress(row, result)}", file=sys.stderr)
        if self.arguments.json:  # after each row, so that a run that is interrupted leaves its results
            settings = {key: vars(self.arguments)[key] for key in ("scale", "seconds", "rounds", "options", *CHANGES)}
            self.arguments.json.write_text(report.as_json(self.rows, self.results, settings))


def main() -> None:
    arguments = parse()
    if os.geteuid():
        raise Failed("network namespaces and a cold page cache need root: use sudo")
    if arguments.profile and not shutil.which("perf"):
        raise Failed("--profile: perf is missing: apt install linux-perf")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with TemporaryDirectory(prefix="peers-", dir=arguments.directory.resolve()) as directory:
        run = Run(arguments, directory)
        if arguments.lock:
            os.environ.update(interpreter_lock.preloading(Path(directory)))
        run.measure_all()
    results = {key: by_system for key, by_system in run.results.items() if by_system}
    if not results:
        raise Failed("none of these systems can run these rows: choose others with --systems")
    print(
        report.tables(run.rows, [name for name in run.systems if any(name in one for one in results.values())], results)
    )


if __name__ == "__main__":
    try:
        main()
    except (Failed, OSError) as error:
        sys.exit(f"{PROGRAM}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
