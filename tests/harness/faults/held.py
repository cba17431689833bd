"""A mount whose supervisor a test watches, and programs that work on it while its server is killed.

As a program: ``held.py NAME DIRECTORY STOP`` runs a workload until the file STOP exists, and at least once. It fails at
the first error or wrong byte.
"""

import dataclasses
import fcntl
import multiprocessing
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.waits import wait_until
from shoalfs.fs.holder import status
from shoalfs.host import mountinfo, mountpoint, processes
from shoalfs.host.stale_session import end_session
from shoalfs.host.state_dir import StateDir

OLD_KERNEL = Path(__file__).with_name("old_kernel_mount.py")
SAMPLES = 200
MIB = 1 << 20

CAN_RESEND = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 9)
needs_resend = pytest.mark.skipif(not CAN_RESEND, reason="no FUSE_NOTIFY_RESEND")


class Held:
    """One more mount of ``cluster``. Leaving the block ends whatever is left of it."""

    def __init__(
        self, cluster: Cluster, name: str = "held", options: str = "", program=("-m", "shoalfs"), release: str = ""
    ) -> None:
        self.cluster, self.name = cluster, name
        self.has_lost = False  # a test sets it if it makes the mount lose changes
        self._log_path = cluster.state / "log" / f"{name}.log"
        self._log_path.unlink(missing_ok=True)
        self.point = cluster.mount(name, options, program, release=release)
        self._path = status.path_of(StateDir(str(cluster.state)).session_file(str(self.point)))
        self._servers: set[processes.Identity] = set()
        self.wait_serving()
        self.holder = self.status.identity

    def __enter__(self) -> Held:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        if failure is None and processes.is_running(self.holder):
            self.cluster.umount(self.name, may_have_lost=self.has_lost)
            assert status.read(self._path) is None
            return
        processes.send(self.holder, signal.SIGSTOP)
        _ = self.status
        for process in (self.holder, *self._servers):
            processes.send(process, signal.SIGKILL)
        if mountinfo.mounted_at(str(self.point), mountinfo.mounts()) is not None:
            mountpoint.unmount(str(self.point), lazy=True)
        if (process := self.cluster._mounts.pop(self.name, None)) is not None:
            process.wait()

    @property
    def status(self) -> status.Status | None:
        now = status.read(self._path)
        if now is not None and (server := processes.identity(now.server)) is not None:
            self._servers.add(server)
        return now

    @property
    def log(self) -> str:
        return self._log_path.read_text()

    def end_session(self) -> None:
        """As its TTL would, while no server runs."""
        state = StateDir(str(self.cluster.state))
        shutil.copy(state.session_file(str(self.point)), state.session_file("/copy"))
        mounted = mountinfo.mounted_at(str(self.point), mountinfo.mounts())
        end_session(dataclasses.replace(mounted, point="/copy"), str(self.cluster.state))

    def wait_replaced(self, killed: int) -> None:
        """Until another server than this one serves: a successor, or that of a new mount."""

        def serves() -> bool:
            now = self.status
            return (
                now is not None and now.serving and now.server != killed and (now.programs_go_on or not now.takeovers)
            )

        wait_until(serves, "the next server", 60)

    def wait_serving(self, takeovers: int = 0) -> None:
        def serves() -> bool:
            now = self.status
            return now is not None and now.serving and now.takeovers >= takeovers

        wait_until(serves, f"a server after {takeovers} takeovers", 60)

    def kill(self, meanwhile: Callable[[], object] | None = None) -> None:
        """SIGKILL the server; returns when the next one serves. ``meanwhile`` is called while there is none."""
        before = self.status
        if meanwhile is not None:
            os.kill(before.holder, signal.SIGSTOP)
        try:
            os.kill(before.server, signal.SIGKILL)
            if meanwhile is not None:
                meanwhile()
        finally:
            os.kill(before.holder, signal.SIGCONT)
        self.wait_replaced(before.server)


def kill_during_work(held: Held, directory: Path, scratch: Path, kills: int, seed: int = 1) -> None:
    """Run the workloads in ``directory``, and kill the server so often."""
    stop, chance, names = scratch / "stop", random.Random(seed), tuple(WORKLOADS)
    _make_repository(scratch / "origin")
    (directory / "samples").mkdir()
    for number in range(SAMPLES):
        (directory / "samples" / str(number)).write_bytes(_sample(number))
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    running = {
        name: subprocess.Popen(
            [sys.executable, "-m", "harness.faults.held", name, directory, stop],
            stdout=subprocess.PIPE,
            env=environment,
        )
        for name in names
    }
    try:
        for process in running.values():
            process.stdout.readline()
        for _ in range(kills):
            time.sleep(chance.uniform(0.05, 0.6))
            held.kill()
        stop.touch()
        for process in running.values():
            process.communicate(timeout=90)
    finally:
        for process in running.values():
            process.kill()
    assert {name: process.returncode for name, process in running.items()} == dict.fromkeys(names, 0)


def _make_repository(path: Path) -> None:
    chance = random.Random(2)
    for number in range(60):
        file = path / f"d{number % 7}" / f"f{number}"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(chance.randbytes(chance.choice((10, 3_000, 70_000))))
    _git("init", "-q", path)
    _git("-C", path, "add", ".")
    _git("-C", path, "-c", "user.name=test", "-c", "user.email=test@localhost", "commit", "-qm", "files")


def _git(*arguments: object) -> bytes:
    return subprocess.run(["git", *map(str, arguments)], check=True, stdout=subprocess.PIPE).stdout


def _sample(number: int) -> bytes:
    chance = random.Random(number)
    return chance.randbytes(chance.choice((500, 15_000, 110_000)))


# --- the workloads: each yields after a call, True at the end of a round ---------------------------------------------


def _writer(directory: Path, scratch: Path) -> Iterator[bool]:
    """Writes, truncates and appends; reads back past the page cache. It holds two locks all the time."""
    chance, model, lines = random.Random(3), bytearray(), []
    fd = os.open(directory / "written", os.O_RDWR | os.O_CREAT | os.O_EXCL)
    log = os.open(directory / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    fcntl.flock(fd, fcntl.LOCK_EX)
    while True:
        for _ in range(40):
            offset, data = chance.randrange(12 * MIB), chance.randbytes(chance.choice((1, 700, 70_000, MIB)))
            assert os.pwrite(fd, data, offset) == len(data)
            model.extend(bytes(max(0, offset - len(model))))
            model[offset : offset + len(data)] = data
            yield False
            if chance.random() < 0.2:
                lines.append(b"%d\n" % len(lines))
                os.write(log, lines[-1])
            elif chance.random() < 0.02:
                del model[chance.randrange(len(model)) :]
                os.ftruncate(fd, len(model))
            yield False
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        for at in range(0, len(model) + 1, MIB):
            assert os.pread(fd, MIB, at) == model[at : at + MIB], f"wrong bytes from {at} on"
            yield False
        assert (directory / "log").read_bytes() == b"".join(lines), "an append is missing, or there twice"
        with open(directory / "written", "rb") as other:
            try:
                fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                yield True
            else:
                raise AssertionError("the lock is lost")


def _clone(directory: Path, scratch: Path) -> Iterator[bool]:
    while True:
        _git("clone", "-q", "--no-local", scratch / "origin", directory / "clone")
        _git("-C", directory / "clone", "fsck", "--strict", "--no-progress")
        assert _git("-C", directory / "clone", "status", "--porcelain") == b""
        shutil.rmtree(directory / "clone")
        yield True


def _load(path: str) -> bool:
    with open(path, "rb") as file:
        data = file.read()
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return data == _sample(int(os.path.basename(path)))


def _loader(directory: Path, scratch: Path) -> Iterator[bool]:
    """As PyTorch's DataLoader: forked workers read the files of a listing, shuffled for each epoch."""
    chance = random.Random(4)
    with multiprocessing.get_context("fork").Pool(2) as workers:
        while True:
            paths = [entry.path for entry in os.scandir(directory / "samples")]
            assert len(set(paths)) == len(paths) == SAMPLES
            chance.shuffle(paths)
            for is_right in workers.imap(_load, paths, 4):
                assert is_right
                yield False
            yield True


def _maker(directory: Path, scratch: Path) -> Iterator[bool]:
    """Small files, which the native extension creates: a name that is made twice fails, and so does a lost lock."""
    chance, place = random.Random(5), directory / f"made-{os.getpid()}"
    while True:
        place.mkdir()
        made = {}
        for _ in range(150):
            path, data = place / chance.randbytes(8).hex(), chance.randbytes(chance.choice((0, 900, 9_000, 110_000)))
            with open(path, "xb", buffering=0) as file:
                for start in range(0, len(data), 5_000):
                    file.write(data[start : start + 5_000])
                os.utime(file.fileno(), ns=(1, len(data)))
                if chance.random() < 0.1:
                    _lock_and_remove(path, file)
                    continue
            made[path.rename(path.with_suffix(".done")) if chance.random() < 0.2 else path] = data
            yield False
        assert {path: path.read_bytes() for path in place.iterdir()} == made
        for path, data in made.items():
            assert path.stat().st_mtime_ns == len(data), (path, path.stat())
        shutil.rmtree(place)
        yield True


def _lock_and_remove(path: Path, file) -> None:
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with open(path, "rb") as other, pytest.raises(BlockingIOError):
        fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
    path.unlink()


WORKLOADS = {"writer": _writer, "maker": _maker, "clone": _clone, "loader": _loader}


def main(name: str, directory: str, stop: str) -> None:
    print(flush=True)
    for is_round in WORKLOADS[name](Path(directory), Path(stop).parent):
        if is_round and os.path.exists(stop):
            break


if __name__ == "__main__":
    main(*sys.argv[1:])
