"""The CSI driver as a process, and the calls that Kubernetes makes to its socket."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc
import pytest

from harness.cluster import COMMAND_S, Cluster
from harness.waits import wait_until
from shoalfs.csi import bind_mounts, encoding
from shoalfs.csi import messages as m
from shoalfs.host import mountinfo, processes

MANY_WRITERS = m.Mode.MULTI_NODE_MULTI_WRITER
GIB = 1 << 30


def capability(mode: int = MANY_WRITERS, *flags: str, fs_type: str = "") -> m.VolumeCapability:
    return m.VolumeCapability(mount=m.MountAccess(fs_type, flags), access_mode=m.Choice(mode))


SHARED = capability()
BLOCK = m.VolumeCapability(block=m.Empty(), access_mode=m.Choice(m.Mode.SINGLE_NODE_WRITER))


class Socket:
    """Calls raise grpc.RpcError."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def send(self, method: str, data: bytes, timeout_s: float = COMMAND_S) -> bytes:
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(f"unix://{self.path}", options) as channel:
            return channel.unary_unary(method)(data, timeout=timeout_s)

    def __call__(self, call: m.Call, *fields, **named):
        request = call.request(*fields, **named)
        return encoding.decode(self.send(f"/{call.service}/{call.name}", encoding.encode(request)), call.reply)

    def answers(self) -> bool:
        try:
            self(m.PROBE)
        except grpc.RpcError as error:
            return error.code() is grpc.StatusCode.UNIMPLEMENTED  # a mounter
        return True

    def create(self, name: str, size_bytes: int = GIB, **parameters: str) -> str:
        return self(m.CREATE, name, m.CapacityRange(size_bytes), (SHARED,), parameters).volume.volume_id

    def listed(self) -> list[str]:
        return [entry.volume.volume_id for entry in self(m.LIST).entries]

    def stage(self, volume_id: str, point: object, wanted=SHARED, context=None) -> None:
        self(m.STAGE, volume_id, context or {}, str(point), wanted)

    def publish(self, volume_id: str, point: object, target: object, wanted=SHARED, readonly=False, **context) -> None:
        self(m.PUBLISH, volume_id, str(point), str(target), wanted, readonly, context)

    def unpublish(self, volume_id: str, target: object) -> None:
        self(m.UNPUBLISH, volume_id, str(target))

    def unstage(self, volume_id: str, point: object) -> None:
        self(m.UNSTAGE, volume_id, str(point))


@contextmanager
def refused(code: str, why: str = "") -> Iterator[None]:
    """The call fails as every failure must: with its code, one line for people, and no details."""
    with pytest.raises(grpc.RpcError) as caught:
        yield
    error = caught.value
    assert error.code().name == code, error.details()
    assert error.details()
    assert why in error.details()
    assert "\n" not in error.details()
    assert not error.trailing_metadata()


class Driver(Socket):
    """`shoal csi` with ``arguments``; the interpreter runs ``program``."""

    def __init__(self, path: Path, log: Path, *arguments: object, env: dict[str, str] | None = None) -> None:
        super().__init__(path)
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None
        self._arguments = [*map(str, arguments)]
        self._env = {name: value for name, value in os.environ.items() if not name.startswith("SHOAL_")}
        self._env |= {"CSI_ENDPOINT": f"unix://{path}", **(env or {})}

    def start(self, program: Sequence[object] = ("-m", "shoalfs")) -> None:
        self.launch(program)
        self.wait_answers()

    def launch(self, program: Sequence[object] = ("-m", "shoalfs")) -> None:
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, *map(str, program), "csi", *self._arguments],
                cwd="/",
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_answers(self) -> None:
        process = self.process
        wait_until(lambda: process.poll() is not None or self.answers(), "the driver answers", COMMAND_S)
        assert process.poll() is None, self.log.read_text()

    def kill(self) -> None:
        if self.process is not None and self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def stop(self) -> None:
        assert self.process is not None
        self.process.terminate()
        assert self.process.wait(COMMAND_S) == 0, self.log.read_text()

    def __enter__(self) -> Driver:
        try:
            self.start()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()


def _mounted(below: Path) -> list[str]:
    return [mount.point for mount in mountinfo.mounts() if mount.point.startswith(str(below))]


def _mount_processes(below: Path) -> list[processes.Identity]:
    found = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        try:
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if b"mount" in words and any(word.startswith(bytes(below)) for word in words):
            found.append(processes.identity(int(pid)))
    return [process for process in found if process is not None]


def clear_mounts(below: Path) -> None:
    """Unmount everything in a directory of the test's own, and end the processes that were started for it."""
    for point in reversed(_mounted(below)):
        bind_mounts.unmount(point, lazy=True)
    for process in _mount_processes(below):
        processes.stop(process, 10.0)


class Site:
    """A directory for volumes in a cluster, and one that stands for the kubelet's. Closing it ends all that drivers
    have left there."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.directory = Path(tempfile.mkdtemp(prefix="csi-", dir=cluster.root))
        self.root = f"/{self.directory.name}/volumes"
        self.state = self.directory / "state"
        (self.directory / "socket").mkdir()
        self._mds = mountinfo.mounted_at(str(cluster.point), mountinfo.mounts()).mds
        self._drivers: list[Driver] = []

    def driver(self, *options: object, name: str = "csi", env: dict[str, str] | None = None) -> Driver:
        return self._process(name, "serve", "--root", self.root, "--node-id", "node-1", *options, env=env)

    def mounter(self) -> Driver:
        return self._process("mounter", "mounter", f"unix://{self.directory}/socket/mounter.sock")

    def _process(self, name: str, *arguments: object, env: dict[str, str] | None = None) -> Driver:
        where = [f"--mds={address}" for address in self._mds]
        log = self.cluster.state / "log" / f"{self.directory.name}-{name}.log"
        self._drivers.append(
            Driver(self.directory / "socket" / f"{name}.sock", log, *arguments, *where, "--state", self.state, env=env)
        )
        return self._drivers[-1]

    def files(self, path: str) -> Path:
        """A path of the cluster, in the cluster's own mount."""
        return self.cluster.point / path.lstrip("/")

    def staging(self) -> Path:
        return Path(tempfile.mkdtemp(prefix="staging ", dir=self.directory))

    def target(self) -> Path:
        return Path(tempfile.mkdtemp(prefix="pod-", dir=self.directory)) / "mount"

    def mounted(self, below: Path | None = None) -> list[str]:
        return _mounted(below or self.directory)

    def mount_processes(self, below: Path | None = None) -> list[processes.Identity]:
        """Those that were started for mount points of this site."""
        return _mount_processes(below or self.directory)

    def kill_mounts(self, below: Path | None = None) -> None:
        while doomed := self.mount_processes(below):
            for process in doomed:
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGKILL)
            assert all(processes.wait_end(process, 10.0) for process in doomed)

    def __enter__(self) -> Site:
        return self

    def __exit__(self, *_: object) -> None:
        for driver in self._drivers:
            driver.kill()
        clear_mounts(self.directory)
        shutil.rmtree(self.directory)
        if (made := self.files(self.root).parent).exists():
            shutil.rmtree(made)


@contextmanager
def site_of(cluster: Cluster | None) -> Iterator[Site]:
    """For fixtures of a module, which get the cluster of the whole run."""
    if cluster is None:
        pytest.skip("these tests are about shoalfs itself")
    if cluster.dead():
        cluster.up()
    with Site(cluster) as site:
        yield site
