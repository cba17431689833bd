"""The model test (`mirrored.py`) on a cluster with tiny limits. The seed draws the cluster, and what happens to it."""

import os
import random
import re
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from harness import commands
from harness.cluster import COMMAND_S, Cluster
from harness.daemons import shrunken
from harness.faults import catalogue
from harness.faults.held import CAN_RESEND, Held
from harness.faults.mirrored import mirrored
from harness.faults.sides import Stage
from harness.routes.choice import PACED, forced
from harness.waits import wait_until
from harness.workloads.churn import small_cluster
from shoalfs.base.limits import MIB
from shoalfs.base.versions import NEWEST_VERSION, OLDEST_VERSION
from sim.broken import Broken

TAKEOVERS_MAX = 80  # a holder gives up after a hundred
FAILOVERS_MAX = 3
SMALL_TARGET_BYTES = 128 * MIB
BALLAST_PERCENT = 90
DYING = Path(__file__).with_name("dying_mount.py")

CRASH = re.compile(r"^.*(bug in shoalfs(?!, and plain commands)|Traceback).*$", re.MULTILINE)
LOSS = re.compile(r"^.*((is|are) lost|plain commands have committed).*$", re.MULTILINE)


@dataclass(frozen=True)
class Setup:
    """Most seeds have plain mounts of a new cluster."""

    version: int = NEWEST_VERSION  # an older one: as before `upgrade finish`
    writers: int = 1
    options: str = ""
    holder: str = ""  # of the first mount. "dying": its server also ends in the middle of calls and of takeovers
    quotas: str = ""  # "ample": one for everything. "tight": on some directories, with just enough room
    has_crashes: bool = False
    has_failovers: bool = False
    has_trash: bool = True
    is_nearly_full: bool = False
    groups: tuple[str, ...] = ()  # of shrunken.GROUPS

    @classmethod
    def of(cls, seed: int) -> Setup:
        def draw(name: str, odds: dict):
            """Each by itself, so that a seed keeps its meaning when there are more."""
            return random.Random(f"{seed} {name}").choices([*odds], [*odds.values()])[0]

        def has(name: str, share: float) -> bool:
            return draw(name, {True: share, False: 1 - share})

        age = draw("age", {0: 17, 1: 3})
        return cls(
            version=OLDEST_VERSION if age else NEWEST_VERSION,
            writers=draw("writers", {1: 4, 2: 3, 3: 3}),
            options=draw("options", {"": 12, "close=commit": 1}),
            holder=draw("holder", {"": 8, "plain": 1, "dying": 1}) if CAN_RESEND else "",
            quotas=draw("quotas", {"": 5, "ample": 2, "ample" if age else "tight": 3}),
            has_crashes=has("crashes", 0.6),
            has_failovers=has("failovers", 0.15),
            has_trash=has("trash", 0.6),
            is_nearly_full=has("full", 0.15) and not age,
            groups=tuple(name for name, (share, _) in shrunken.GROUPS.items() if has(name, share)),
        )


class ClusterStage(Stage):
    """Makes the mounts, and ends them when ``stack`` is left."""

    has_snapshots = True

    def __init__(self, cluster: Cluster, setup: Setup, seed: int, switch: Path, stack: ExitStack) -> None:
        self._cluster, self._setup, self._switch = cluster, setup, switch
        self._chance = random.Random(f"events {seed}")
        self._failovers = 0
        self.writers, self.has_quotas = setup.writers, setup.quotas == "tight"
        self.names = [f"m{number}" for number in range(max(2, setup.writers))]
        self.roots = [cluster.root / name / "tree" for name in self.names]
        self.is_patient, self._held = "patient" in setup.groups and not setup.holder, None
        if setup.holder:
            switch.write_text("")
            program = (DYING, switch) if setup.holder == "dying" else ("-m", "shoalfs")
            self._held = stack.enter_context(Held(cluster, self.names[0], f"holder,{setup.options}", program))
            stack.callback(switch.write_text, "")
        self._plain = range(bool(setup.holder), len(self.names))
        self.mortal = tuple(self._plain) if setup.has_crashes else ()
        for mount in self._plain:
            cluster.mount(self.names[mount], setup.options)
        self.roots[0].mkdir()

    def command(self, *words: object) -> None:
        self._cluster.run(*words, "--state", self._cluster.state)

    def crash(self, mount: int, close_its_files: Callable[[], None]) -> None:
        self._cluster.kill_mount(self.names[mount])
        close_its_files()
        self._cluster.mount(self.names[mount], self._setup.options)
        wait_until(lambda: os.path.exists(self.roots[mount]), "the new mount has replaced the killed one", COMMAND_S)

    def disturb(self) -> None:
        lot, held = self._chance.random(), self._held
        if self._setup.has_failovers and self._failovers < FAILOVERS_MAX and lot > 0.85:
            self._failovers += 1
            self._cluster.kill("mds")
            self._cluster.up()
        elif held and lot < 0.85 and held.status.takeovers < TAKEOVERS_MAX:
            self._switch.write_text("")
            held.wait_serving()
            if lot < 0.02:
                self.command("handover", held.point)
            elif lot < 0.55 or self._setup.holder == "plain":
                held.kill()
            elif lot < 0.68:
                self._switch.write_text("0")
                held.kill()
            else:
                self._switch.write_text(self._chance.choice(("once reply", "once command")))

    def unmount(self) -> None:
        for mount in self._plain:
            self._cluster.umount(self.names[mount])


def run(seed: int, rounds: int, extensions: Path, plant: str = "", route: str = PACED) -> None:
    """Raises Broken at the first difference, if a mount has logged a loss, and if fsck finds anything. A process that
    crashes gives an AssertionError instead. ``plant``: a fault of the catalogue."""
    setup = Setup.of(seed)
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(TemporaryDirectory(dir="/var/tmp")))  # /tmp may have no xattrs
        chosen = shrunken.install(scratch, seed, extensions, setup.version, setup.groups)
        print(f"seed {seed}, {stack.enter_context(forced(route))}: {setup}", *chosen, flush=True)
        if plant:
            catalogue.plant(plant, scratch)
        stack.callback(commands.end, str(scratch))
        stack.callback(os.umask, os.umask(0o022))
        cluster = _start(setup, str(scratch), stack)
        stack.callback(check_logs, cluster, CRASH, AssertionError)
        stage = ClusterStage(cluster, setup, seed, scratch / "switch", stack)
        if setup.quotas == "ample":
            stage.command("quota", "set", stage.roots[0], "--size", "1TiB")
        if not setup.has_trash:
            stage.command("trash", "retention", "0", "--yes")
        (scratch / "local").mkdir()
        with closing(mirrored(stage.roots, scratch / "local", seed, stage)) as calls:
            for _ in range(rounds):
                with cluster.unhung():
                    next(filter(None, calls))
                check_logs(cluster, LOSS, Broken)
        stage.unmount()
        check_logs(cluster, LOSS, Broken)
        if findings := cluster.findings():
            raise Broken(f"seed {seed}: fsck: {findings}")
        assert not cluster.dead()


def _start(setup: Setup, release: str, stack: ExitStack) -> Cluster:
    if not setup.is_nearly_full:
        cluster = stack.enter_context(Cluster("--no-ui", release=release))
        cluster.up()
        return cluster
    cluster = stack.enter_context(small_cluster(SMALL_TARGET_BYTES, release=release))
    (cluster.point / "ballast").mkdir()
    os.setxattr(cluster.point / "ballast", "trusted.shoal.chunk_bytes", b"%d" % (4 * MIB))  # tiny ones take longer
    with open(cluster.point / "ballast/file", "wb") as file:
        file.write(bytes(SMALL_TARGET_BYTES * BALLAST_PERCENT // 100))
        os.fsync(file.fileno())
    return cluster


def check_logs(cluster: Cluster, symptom: re.Pattern, error: type[AssertionError]) -> None:
    for log in (cluster.state / "log").glob("*.log"):
        if found := symptom.search(log.read_text()):
            raise error(f"{log.name}: {found[0]}")
