"""A cgroup that limits memory or processor time, below the one of this process where the kernel allows that."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from harness.waits import wait_until

_ROOT = Path("/sys/fs/cgroup")


class Cgroup:
    def __init__(self, path: Path, *, is_v1: bool) -> None:
        self.path, self._is_v1 = path, is_v1

    def program(self) -> tuple[str, str]:
        """Arguments of the interpreter: `shoal`, inside from before its first import."""
        enter = f"import os, sys; open('{self.path}/cgroup.procs', 'w').write(str(os.getpid()))"
        return "-c", f"{enter}; os.execv(sys.executable, [sys.executable, '-P', '-m', 'shoalfs', *sys.argv[1:]])"

    def limit(self, size_bytes: int) -> None:
        (self.path / ("memory.limit_in_bytes" if self._is_v1 else "memory.max")).write_text(str(size_bytes))
        no_swap = self.path / ("memory.swappiness" if self._is_v1 else "memory.swap.max")
        if no_swap.exists():
            no_swap.write_text("0")

    def throttle(self, pid: int, percent: int) -> None:
        """Move the process here, where it gets this much of one processor in every 10 ms."""
        if self._is_v1:
            (self.path / "cpu.cfs_period_us").write_text("10000")
            (self.path / "cpu.cfs_quota_us").write_text(str(100 * percent))
        else:
            (self.path / "cpu.max").write_text(f"{100 * percent} 10000")
        (self.path / "cgroup.procs").write_text(str(pid))

    def periods(self) -> tuple[int, int]:
        """In how many periods its processes have run, and in how many of those they were held back."""
        counters = self._counters("cpu.stat")
        return counters["nr_periods"], counters["nr_throttled"]

    @contextmanager
    def visited_by(self, pids: Iterable[int]) -> Iterator[None]:
        """Move the processes here, and afterwards to the cgroup of this process."""
        home = self.path.parent if self._is_v1 else _own_path()
        try:
            _move(pids, self.path)
            yield
        finally:
            _move(map(int, (self.path / "cgroup.procs").read_text().split()), home)

    def _counters(self, name: str) -> dict[str, int]:
        return {key: int(value) for key, value in map(str.split, (self.path / name).read_text().splitlines())}

    @property
    def kills(self) -> int:
        """Processes that the kernel has killed for lack of memory."""
        return self._counters("memory.oom_control" if self._is_v1 else "memory.events")["oom_kill"]


def _move(pids: Iterable[int], path: Path) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            (path / "cgroup.procs").write_text(str(pid))


def _own_path() -> Path:
    """The cgroup of this process in version 2."""
    return _ROOT / Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()


def _parent(controller: str) -> tuple[Path, bool] | None:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        if controller in controllers.split(","):
            return _ROOT / controller / own.lstrip("/"), True
        # Version 2 limits no children of a cgroup with processes: take the nearest above that limits its children.
        for path in () if controllers else (_ROOT / own.lstrip("/"), *(_ROOT / own.lstrip("/")).parents):
            control = path / "cgroup.subtree_control"
            if control.exists() and controller in control.read_text().split():
                return path, False
    return None


@contextmanager
def named(path: str) -> Iterator[list[str] | None]:
    """The words before a command that run it in a cgroup whose path ends like this. Otherwise as :func:`made`."""
    with made("pids", f"-{path.replace('/', '-')[-100:]}") as top:
        if top is None:
            yield None
            return
        (leaf := top.path / path).mkdir(parents=True)
        try:
            yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', f"{leaf}/cgroup.procs"]
        finally:
            wait_until(lambda: not (leaf / "cgroup.procs").read_text(), "the cgroup is empty")
            for directory in [leaf, *leaf.parents][: len(Path(path).parts)]:
                directory.rmdir()


@contextmanager
def limited(size_bytes: int) -> Iterator[Cgroup | None]:
    """As :func:`made`, with this much memory."""
    with made("memory") as group:
        if group is not None:
            group.limit(size_bytes)
        yield group


@contextmanager
def made(controller: str, suffix: str = "") -> Iterator[Cgroup | None]:
    """None where this process may make none. Its processes must have been ended when the block ends."""
    found = _parent(controller)
    if found is None or not os.access(found[0], os.W_OK):
        yield None
        return
    group = Cgroup(found[0] / f"shoal-test-{os.getpid()}{suffix}", is_v1=found[1])
    group.path.mkdir()
    try:
        yield group
    finally:
        wait_until(lambda: not (group.path / "cgroup.procs").read_text(), "the cgroup is empty")
        group.path.rmdir()
