"""Hosts as network namespaces, which nothing outside can reach, and the processor time of what runs on them."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from harness.machine import cgroup

NETWORK = "192.0.2"  # TEST-NET-1 of RFC 5737
NATIVE_THREADS = "shoal-"  # how the names of threads begin that never run Python
_TICK_S = 1 / os.sysconf("SC_CLK_TCK")


class Failed(Exception):
    """The benchmark cannot go on."""


def drop_kernel_caches() -> None:
    """Drop the caches of all hosts, which share one kernel. Needs root."""
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")


def run(*command: object) -> str:
    words = [*map(str, command)]
    try:
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, cwd="/")
    except subprocess.TimeoutExpired:
        raise Failed(f"{' '.join(words)}: it has not ended within two minutes") from None
    if done.returncode:
        raise Failed(f"{' '.join(words)}: {(done.stderr or done.stdout).strip()}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], object]) -> None:
    give_up_s = time.monotonic() + 60
    while not condition():
        if time.monotonic() > give_up_s:
            raise Failed(f"waited a minute for {what}")
        time.sleep(0.05)


class Host:
    def __init__(self, root: Path, number: int) -> None:
        self.name = f"host{number}"
        self.address = f"{NETWORK}.{number}"
        self.namespace = f"shoal-peers-{os.getpid()}-{root.name}-{number}"
        self.home = root / self.name
        self.disk = self.home / "disk"
        self.disk.mkdir(parents=True)
        settings = [f"SHOAL_CONFIG_DIR={self.home}/conf", f"SHOAL_STATE={self.home}/state"]
        # Before a command that is to run here. It must find neither this checkout nor a cluster of this machine.
        self.prefix = [
            "nsenter",
            f"--net=/run/netns/{self.namespace}",
            "env",
            "-uPYTHONPATH",
            "-uSHOAL_CONFIG",
            *settings,
        ]

    def run(self, *command: object) -> str:
        return run(*self.prefix, *command)

    def ip(self, arguments: str) -> None:
        run("ip", "-n", self.namespace, *arguments.split())

    def limit(self, switch: Host, mbit: float) -> None:
        """Limit the link to the bridge on ``switch``, in both directions. 0: no limit."""
        rule = (f"root tbf rate {mbit}mbit burst 128kb limit 2mb" if mbit else "root pfifo limit 10000").split()
        run("tc", "-n", self.namespace, "qdisc", "replace", "dev", "eth0", *rule)
        run("tc", "-n", switch.namespace, "qdisc", "replace", "dev", self.name, *rule)

    @contextmanager
    def memory_limited(self, size_bytes: int) -> Iterator[None]:
        """Limit what its present processes allocate from now on, including the page cache that they fill."""
        with cgroup.made("memory", f"-{self.name}") as group:
            if group is None:
                raise Failed("this machine allows no memory cgroup: leave this row out")
            group.limit(size_bytes)
            with group.visited_by(self.pids()):
                yield

    def pids(self) -> list[int]:
        return [*map(int, run("ip", "netns", "pids", self.namespace).split())]

    def remove(self) -> None:
        wait_for(f"the processes of {self.name} to end", lambda: not self.kill())
        run("ip", "netns", "del", self.namespace)

    def kill(self) -> list[int]:
        """All its processes. Returns their ids."""
        for pid in (pids := self.pids()):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pids


@contextmanager
def open_hosts(root: Path, count: int, distant: Collection[int] = (), delay_ms: float = 0) -> Iterator[list[Host]]:
    """Make the hosts, each connected to a bridge on the first.

    ``delay_ms`` is added to the round trips of those at ``distant``.
    """
    first, *others = hosts = [Host(root, number) for number in range(1, count + 1)]
    with ExitStack() as stack:
        for host in hosts:
            run("ip", "netns", "add", host.namespace)
            stack.callback(host.remove)
            host.ip("link set lo up")
        first.ip("link add eth0 address 02:00:00:00:00:01 type bridge")
        for index, host in enumerate(others, 1):
            if delay_ms and index in distant:
                first.run(sys.executable, Path(__file__).with_name("delay_line.py"), host.name, "far", delay_ms / 2)
                first.ip(f"link set far netns {host.namespace} name eth0")
            else:
                first.ip(f"link add {host.name} type veth peer name eth0 netns {host.namespace}")
            first.ip(f"link set {host.name} master eth0 up")
        for host in hosts:
            host.ip(f"addr add {host.address}/24 dev eth0")
            host.ip("link set eth0 up")
        yield hosts


class Clock(NamedTuple):
    """The processor time of a process with its ended children, or of one of its threads that may run Python."""

    process: str
    kind: str  # "cpu" or "python"
    id: int


def read_clocks(hosts: list[Host]) -> dict[Clock, float]:
    clocks = {}
    for pid in (pid for host in hosts for pid in host.pids()):
        process = Path(f"/proc/{pid}")
        with suppress(OSError):  # it has ended
            words = (process / "cmdline").read_text().split("\0")
            own_s = time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) gives
            children = (process / "stat").read_text().rpartition(")")[2].split()[13:15]
            clocks[Clock(_name_of(words), "cpu", pid)] = own_s + sum(map(int, children)) * _TICK_S
            for thread in (process / "task").iterdir() if "python" in words[0] else ():
                with suppress(FileNotFoundError, ProcessLookupError):
                    if not (thread / "comm").read_text().startswith(NATIVE_THREADS):
                        ran_ns = int((thread / "schedstat").read_text().split()[0])
                        clocks[Clock(_name_of(words), "python", int(thread.name))] = ran_ns / 1e9
    return clocks


def _name_of(words: list[str]) -> str:
    if any(word.endswith("peers/rank.py") for word in words):
        return "program"
    if any(word.endswith("peers/delay_line.py") for word in words):
        return "delay"
    if "python" in words[0]:
        return next((word for word in words if word in ("mount", "chunkserver", "mds", "cache")), "other")
    return os.path.basename(words[0].partition(" ")[0])
