"""A machine whose power fails at a chosen step of a command. A step is a sync, by the command or by one of its servers.

The machine has two disks, so that a sync of one does not cover for the other: one for the configuration and the state,
one for chunks and metadata. At a cut both filesystems are shut down. One of them flushes its journal first, which
leaves the names of unsynced files without their bytes; the other loses all that was not synced.

As a program, this is the process that forks the machine's commands (harness/commands.py), with the counting built in.
"""

import fcntl
import json
import os
import secrets
import signal
import socket
import struct
import sys
import time
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[2])

from harness import commands
from harness.machine.hosts import Host, run
from harness.machine.loops import mount_image

_SHUTDOWN = 0x8004587D  # XFS_IOC_GOINGDOWN, and EXT4_IOC_SHUTDOWN
_LOG_FLUSH, _NO_LOG_FLUSH = 1, 2
_LOOP_MAJOR = 7
_CONTROL = "POWER_CONTROL"  # a directory with the files `boot_id`, `plan`, `steps` and `cut`
_COMMAND_S = 120.0


class FailingMachine:
    """It has the network of ``host``, and keeps its files in the new directory ``top``. End with :meth:`close`."""

    def __init__(self, host: Host, top: Path, filesystem: str) -> None:
        self.host = host
        self._top = top
        self._disks = [top / "system", top / "data"]
        self._commands = commands.Commands(program=[__file__])
        self._installation = ""
        self._options = "nouuid" if filesystem == "xfs" else ""  # a copy of an image is mounted beside its original
        self._turn = filesystem == "xfs"  # so that at each step each disk flushes its journal on one of the two
        for disk in self._disks:
            disk.mkdir(parents=True)
            with open(f"{disk}.img", "wb") as image:
                image.truncate(4 << 30)
            run(f"mkfs.{filesystem}", "-q", f"{disk}.img")
        self._boot()

    @property
    def home(self) -> Path:
        """It has `conf` and `state`."""
        return self._disks[0] / self._installation

    @property
    def disk(self) -> Path:
        """For `--disk`."""
        return self._disks[1] / self._installation

    def reinstall(self) -> None:
        """Make it a machine that has never run shoalfs."""
        self.host.kill()
        if self._installation:
            run("rm", "-rf", *(disk / self._installation for disk in self._disks))
        self._installation = secrets.token_hex(2)
        self.disk.mkdir()
        run("sync", "-f", *self._disks)

    def run(self, *arguments: object) -> str:
        """The command must succeed. Returns its output."""
        done = self._commands.run([*map(str, arguments)], **self._place(), timeout_s=_COMMAND_S)
        logs = [path.read_text()[-2000:] for path in self.home.glob("state/log/*.log")]
        assert not done.returncode, "\n".join([str(arguments), done.stdout, done.stderr, *logs])
        return done.stdout

    def cut_during(self, step: int, *arguments: object) -> bool:
        """Run a command, cut the power just before the sync with this number, and boot. False: the command has
        succeeded before that step, and the power was cut then."""
        plan = {"step": step, "disks": [*map(str, self._disks[:: 1 if (step + self._turn) % 2 else -1])]}
        (self._top / "steps").write_bytes(b"")
        (self._top / "plan").write_text(json.dumps(plan))
        with open(self._top / "command.log", "wb") as log:
            command = self._commands.start([*map(str, arguments)], log.fileno(), **self._place())
        give_up, cut = time.monotonic() + _COMMAND_S, self._top / "cut"
        while command.poll() is None and not cut.exists():
            assert time.monotonic() < give_up, f"{arguments} hangs"
            time.sleep(0.01)
        has_succeeded = command.poll() == 0
        assert has_succeeded or cut.exists(), (self._top / "command.log").read_text()
        self.host.kill()
        command.wait()
        _shut_down(plan["disks"])
        self._unmount()
        self._boot()
        return not has_succeeded

    def close(self) -> None:
        self.host.kill()
        self._commands.close()
        self._unmount()

    def _place(self) -> dict:
        env = os.environ | {"SHOAL_CONFIG_DIR": f"{self.home}/conf", "SHOAL_STATE": f"{self.home}/state"}
        return {"env": env | {_CONTROL: str(self._top)}, "namespaces": [f"/run/netns/{self.host.netns}"]}

    def _boot(self) -> None:
        for name in ("plan", "cut"):
            (self._top / name).unlink(missing_ok=True)
        (self._top / "boot_id").write_text(f"{secrets.token_hex(4)}-0000-4000-8000-{secrets.token_hex(6)}")
        for disk in self._disks:
            image = Path(f"{disk}.img")
            if run("losetup", "-j", image).stdout:  # the mount namespace of a test beside this one has the old device
                run("cp", "--sparse=always", image, f"{image}.new")
                os.replace(f"{image}.new", image)
            mount_image(image, disk, self._options)

    def _unmount(self) -> None:
        """A process has left the list of its network before it has closed all its files."""
        give_up = time.monotonic() + _COMMAND_S
        while mounted := [disk for disk in self._disks if f" {disk} " in Path("/proc/self/mounts").read_text()]:
            assert time.monotonic() < give_up, f"{mounted} stay busy"
            if run("umount", *mounted, check=False).returncode:
                time.sleep(0.05)


def _shut_down(disks: list[str]) -> None:
    for disk, flag in zip(disks, (_LOG_FLUSH, _NO_LOG_FLUSH), strict=True):
        fd = os.open(disk, os.O_RDONLY)
        try:
            assert os.major(os.fstat(fd).st_dev) == _LOOP_MAJOR, f"{disk} is not on a loop device"
            fcntl.ioctl(fd, _SHUTDOWN, struct.pack("I", flag))
        finally:
            os.close(fd)


def _counted(sync):
    def step(fd) -> None:
        control = Path(os.environ[_CONTROL])
        if (control / "plan").exists():
            plan = json.loads((control / "plan").read_text())
            with open(control / "steps", "ab", buffering=0) as steps:
                steps.write(b".")
                number = steps.tell()
            if number >= plan["step"]:
                (control / "cut").touch()
                while True:  # all that reach a sync wait here for the cut
                    signal.pause()
        sync(fd)

    return step


def _serve(asked: socket.socket) -> None:
    from shoalfs.host import processes
    from shoalfs.process import system

    commands._import_everything()
    processes.subprocess.Popen = commands._Forked  # also beside threads: a new interpreter would count nothing
    system.boot_id = lambda: Path(os.environ[_CONTROL], "boot_id").read_text()
    os.fsync, os.fdatasync = _counted(os.fsync), _counted(os.fdatasync)
    commands.serve(asked)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
