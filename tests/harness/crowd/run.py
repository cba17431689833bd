"""The crowd: several programs at once on three real mounts, among faults. The seed draws the mounts and the rounds.

A round has a cast of programs and one kind of fault. Each program checks its own results, against what the manual
promises. This process never calls into a mount while a server is frozen, so it can always thaw it.
"""

import multiprocessing
import os
import random
import re
import signal
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from multiprocessing.connection import Connection, wait
from pathlib import Path
from tempfile import TemporaryDirectory

from harness import commands
from harness.cluster import BLIND, COMMAND_S, PATIENT, Cluster
from harness.crowd.contents import QUOTA_BYTES, Contents, Mapped, Refused
from harness.crowd.names import Names
from harness.crowd.program import DEATHS, Part, Program, Result
from harness.crowd.rivals import Latecomer, Rival, Table
from harness.faults import catalogue
from harness.faults.held import CAN_RESEND
from harness.faults.shrunken_run import CRASH, LOSS, check_logs
from harness.mount_processes import kill_both, server_of
from harness.routes.choice import PACED, forced
from harness.waits import wait_until
from shoalfs.fs.holder import status
from shoalfs.host import processes
from shoalfs.host.state_dir import StateDir
from sim.broken import Broken

MOUNTS = 3
OUTAGE_S = 1.3  # a mount looks for killed programs twice in a second
HUNG_S = 300
CASTS = {
    "names": (Names, Names, Names, Names),
    "contents": (Mapped, Mapped, Refused, Refused),
    "rivals": (Names, Rival, Rival, Rival, Latecomer),
    "all": (Names, Names, Mapped, Contents),
}
FAULTS = {
    "no fault": 0,
    "frozen leader": 4,
    "frozen chunkservers": 1,
    "frozen mount": 1,
    "takeover": 6,
    "takeover in an outage": 4,
    "killed server": 2,
    "killed holder": 1,
    "lost machine": 1,
    "failover": 1,
}
"""Each with how often a round has it. A takeover is the kill of a server whose mount all programs go on using. A mount
that meets one of DEATHS is used only by the program that asks for it, so these also suit kernels before 6.9."""
FROZEN = {"frozen leader": "mds", "frozen chunkservers": "chunkserver", "takeover in an outage": "chunkserver"}


@dataclass(frozen=True)
class Setup:
    has_takeovers: bool  # the first mount
    options: str  # of that
    is_patient: bool  # no timer commits anything, so that a slow machine has the queues of a quick one
    blind: str  # the way in which no mount sees the calls of the programs, if any
    route: str

    @classmethod
    def of(cls, seed: int, blind: str = "", route: str = PACED) -> Setup:
        options = "holder" if seed % 8 == 5 and CAN_RESEND else ""
        return cls(seed % 2 == 1 and CAN_RESEND, options, is_patient=seed % 4 >= 2, blind=blind, route=route)

    def instead_of(self, fault: str) -> str:
        """A patient mount takes all calls for part of a burst, so with its machine any of them may be lost. So does one
        on the fast route, and one that sees no threads. The holder of that is the first process of a PID namespace,
        whose end kills the server too."""
        if fault.startswith("takeover") and not self.has_takeovers:
            return "killed server"
        if self.blind == "unseen" and fault in DEATHS:
            return "killed server"
        return "killed server" if (self.is_patient or self.route == "fast") and fault == "lost machine" else fault


class Stage:
    """The mounts, and what can happen to them and to the servers."""

    def __init__(self, cluster: Cluster, setup: Setup) -> None:
        self.cluster, self.setup = cluster, setup
        self.points = [self._mount(number) for number in range(MOUNTS)]

    def _mount(self, number: int) -> Path:
        options = self.setup.options if number == 0 else ""
        program = (PATIENT,) if self.setup.is_patient else ("-m", "shoalfs")
        return self.cluster.mount(f"m{number}", options, program, **BLIND.get(self.setup.blind, {}))

    @contextmanager
    def fault(self, name: str, mount: int) -> Iterator[None]:
        """It has begun within the block, and is over afterwards."""
        started = self.cluster._mounts[f"m{mount}"]
        holder = started.pid
        if self.setup.blind == "unseen":
            holder = int(Path(f"/proc/{holder}/task/{holder}/children").read_text())
        server = server_of(holder)
        own_pid = int(re.search(r"NSpid:.*\s(\d+)", Path(f"/proc/{server}/status").read_text())[1])
        if name == "failover":
            self.cluster.kill("mds")
            yield
            self.cluster.up()
        elif name == "killed server":
            os.kill(server, signal.SIGKILL)
            yield
            wait_until(partial(self._has_successor, mount, own_pid), "the mount is back by itself", COMMAND_S)
        elif name in DEATHS:
            orphan = processes.identity(server)
            kill_both(holder) if name == "lost machine" else os.kill(holder, signal.SIGKILL)
            yield
            started.wait(COMMAND_S)
            if name == "killed holder":
                assert os.path.exists(self.points[mount] / "0"), "the server goes on"
                processes.send(orphan, signal.SIGTERM)
                assert processes.wait_end(orphan, COMMAND_S)
            self._mount(mount)
            wait_until(lambda: os.path.exists(self.points[mount] / "0"), "the new mount answers", COMMAND_S)
        else:
            frozen = [server] if name == "frozen mount" else self._pids(FROZEN.get(name))
            log = self.cluster.state / f"log/m{mount}.log"
            takeovers = log.read_text().count("took over")
            with _frozen(frozen):
                if is_takeover := name.startswith("takeover"):
                    with _frozen([server]):  # a kill in the middle of a copy fails that call (holder.md)
                        os.kill(server, signal.SIGKILL)
                yield
                if is_takeover:  # the outage is to meet the successor, however late that comes
                    wait_until(lambda: log.read_text().count("took over") > takeovers, "a successor runs", COMMAND_S)
                time.sleep(OUTAGE_S if frozen else 0)
            if is_takeover:
                wait_until(partial(self._has_successor, mount, own_pid), "a successor serves", COMMAND_S)

    def _pids(self, kind: str | None) -> list[int]:
        return [record.process.pid for record in self.cluster.records() if record.kind == kind]

    def _has_successor(self, mount: int, killed: int) -> bool:
        now = status.read(status.path_of(StateDir(str(self.cluster.state)).session_file(str(self.points[mount]))))
        return now is not None and now.serving and now.server != killed and (now.programs_go_on or not now.takeovers)


@contextmanager
def _frozen(pids: list[int]) -> Iterator[None]:
    def stands(task: Path) -> bool:
        with suppress(FileNotFoundError, ProcessLookupError):
            return (task / "stat").read_text().rpartition(") ")[2][0] != "R"
        return True

    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            wait_until(lambda pid=pid: all(map(stands, Path(f"/proc/{pid}/task").iterdir())), "it stands still")
        yield
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def _programs(stage: Stage, seed: str, directory: str, cast: str, fault: str, share: float) -> list[Program]:
    chance, kinds = random.Random(seed), CASTS[cast]
    roots = tuple(point / directory for point in stage.points)
    roots[0].mkdir()
    is_death = fault in DEATHS
    victims = (chance.randrange(1, MOUNTS),) if is_death else (0,) if fault.startswith("takeover") else ()
    usable = [mount for mount in range(MOUNTS) if not (is_death and mount in victims)]
    odds = [{Mapped: 4, Refused: 1, Latecomer: 0}.get(kind, 2) for kind in kinds]
    askers = Counter(chance.sample(range(len(kinds)), 0 if is_death else FAULTS[fault], counts=odds))
    rivals = [number for number, kind in enumerate(kinds) if kind is Rival]
    programs, table = [], Table(len(rivals) or 1)
    for number, kind in enumerate(kinds):
        own = number % len(usable)
        part = Part(seed, number, roots, (*usable[own:], *usable[:own]), fault, askers[number], victims, share)
        if kind is Refused:
            (limited := roots[0] / f"quota-{number}").mkdir()
            stage.cluster.run("quota", "set", limited, "--size", QUOTA_BYTES, "--state", stage.cluster.state)
        programs.append(Rival(part, table, rivals.index(number)) if kind is Rival else kind(part))
    if is_death:
        part = Part(seed, len(kinds), roots, (*victims, *usable), fault, FAULTS[fault], victims, share)
        programs.append(Names(part))
    return programs


def _play(stage: Stage, programs: list[Program]) -> Counter:
    """Run them to their ends, and give them the faults that they ask for."""
    forks, counts, hung_s = multiprocessing.get_context("fork"), Counter(), time.monotonic() + HUNG_S
    running: dict[Connection, tuple[Program, multiprocessing.Process]] = {}
    with ExitStack() as stack:
        for program in programs:
            ours, theirs = map(stack.enter_context, forks.Pipe())
            (process := forks.Process(target=_lead, args=(program, theirs))).start()
            stack.callback(_end_group, process.pid)
            running[ours] = program, process
        while running:
            for program, process in running.values():
                if process.exitcode:
                    raise Broken(f"{type(program).__name__}: it has ended with {process.exitcode}")
            assert time.monotonic() < hung_s, f"{[type(one).__name__ for one, _ in running.values()]} hang"
            ready = wait([*running], 1)
            assert ready or not stage.cluster.dead(), f"{stage.cluster.dead()} have ended"
            for line in ready:
                message, part = line.recv(), running[line][0].part
                if isinstance(message, Result):
                    counts += _counts_of(message)
                    running.pop(line)[1].join()
                elif message is None:  # it waits for the end of the last fault
                    line.send(None)
                else:
                    counts[part.fault] += 1
                    with stage.fault(part.fault, message):
                        line.send(None)
    return counts


def _lead(program: Program, line: Connection) -> None:
    os.setpgid(0, 0)
    program.main(line)


def _end_group(leader: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


def _counts_of(result: Result) -> Counter:
    if result.verdict:
        print(result.story)
        raise Broken(result.verdict)
    assert not result.story, result.story
    return result.counts


def rounds_of(seed: int, count: int) -> list[tuple[str, str]]:
    """A cast and a fault for each. All casts come before any comes again, and so do all faults."""
    chance = random.Random(f"rounds {seed}")
    cycles = [(chance.sample([*CASTS], len(CASTS)), chance.sample([*FAULTS], len(FAULTS))) for _ in range(count)]
    casts, faults = (chain(*some) for some in zip(*cycles, strict=True))
    return [(next(casts), next(faults)) for _ in range(count)]


def run(
    seed: int,
    rounds: list[tuple[str, str]],
    plant: str = "",
    share: float = 1.0,
    blind: str = "",
    route: str = PACED,
) -> Counter:
    """Returns how often what was done. Raises Broken if a program finds a promise broken, a mount has logged a loss,
    or fsck finds anything. A process that crashes gives an AssertionError instead. ``plant``: a fault of the
    catalogue. ``share``: of the programs' usual acts. ``blind``: a key of BLIND."""
    counts, release = Counter(), ""
    with ExitStack() as stack:
        setup = Setup.of(seed, blind, stack.enter_context(forced(route)))
        print(f"seed {seed}: {setup}", flush=True)
        stack.callback(os.umask, os.umask(0o022))
        if plant:
            release = stack.enter_context(TemporaryDirectory())
            catalogue.plant(plant, Path(release))
            stack.callback(commands.end, release)
        cluster = stack.enter_context(Cluster("--no-ui", release=release))
        cluster.up()
        stack.callback(check_logs, cluster, CRASH, AssertionError)
        stage = Stage(cluster, setup)
        print("the mounts answer", flush=True)
        for number, (cast, drawn) in enumerate(rounds):
            fault, began = setup.instead_of(drawn), time.monotonic()
            with cluster.unhung():
                counts += _play(stage, _programs(stage, f"{seed} {number}", str(number), cast, fault, share))
            print(f"round {number}: {cast}, {fault}: {time.monotonic() - began:.1f} s", flush=True)
            check_logs(cluster, LOSS, Broken)
        for number in range(MOUNTS):
            cluster.umount(f"m{number}")
        if findings := cluster.findings():
            raise Broken(f"fsck: {findings}")
        assert not cluster.dead()
    return counts
