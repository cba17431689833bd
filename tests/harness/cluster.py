"""A cluster on this machine for a test: made, broken and repaired through the command line, as its users would.

Everything of it is under one temporary directory. The one rule: :meth:`Cluster.close` leaves no process and no mount
behind, whatever happened before; nothing is ever ended that this cluster's own records do not name.
"""

import errno
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from harness.commands import ROUTE, run_command, start_server
from harness.kept_logs import keep_logs
from harness.mount_processes import kill_both, server_of
from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.cli.commands import fsck
from shoalfs.host import mountinfo, mountpoint, processes
from shoalfs.host.connection import Operator, call, locate
from shoalfs.host.state_dir import RunRecord, StateDir
from shoalfs.mds.messages import GETATTR, GetAttr

COMMAND_S = 90.0  # longer than any command is allowed to wait for a process to become ready
HUNG_S = 450.0  # below pytest's own limit, which cannot interrupt a call that hangs in the kernel
# A mount that is killed leaves chunks of no file. They wait for the next inventory, however long a run has lasted.
UNKNOWN_CHUNK_GRACE_S = 86_400
NEW_CLUSTER = {"names": "ordered", "close": "ordered"}
"""The [mount] table that `shoal up` and `shoal init` give to a new cluster, for tests that write their own."""
PATIENT = Path(__file__).parent / "daemons/patient_mount.py"
_LOG_LINES = 40
_LOG_LINE_CHARS = 500

running: set[Cluster] = set()
"""Clusters that are not closed: whose logs belong to a failed test."""


def require_fuse() -> None:
    """Skip where the machine has no FUSE. In CI that fails: a run that mounted nothing proves nothing."""
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
        missing = None if shutil.which("fusermount3") or os.geteuid() == 0 else "fusermount3 is not installed"
    except OSError as error:
        missing = f"/dev/fuse: {error.strerror}"
    if missing is not None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"NO MOUNT IS TESTED HERE: {missing}")


def shoal(
    *arguments: object, netns: str = "", release: str = "", timeout_s: float = COMMAND_S
) -> subprocess.CompletedProcess[str]:
    """Run one command, in the network ``netns`` if one is named; returns its exit code and what it printed."""
    env = {name: value for name, value in os.environ.items() if name == ROUTE or not name.startswith("SHOAL_")}
    return run_command(arguments, env=env, netns=netns, release=release, timeout_s=timeout_s)


BLIND = {"untraced": {"may_trace": False}, "unseen": {"own_pids": True}}
"""The ways in which a mount cannot see the system calls of its programs, as arguments of :meth:`Cluster.mount`."""


class Cluster:
    """One metadata node, two chunkservers and a mount, unless ``options`` of `shoal up` say otherwise. A close returns
    before its commit: a test that looks into the servers, or kills the mount, syncs first (tests/harness/waits.py)."""

    def __init__(self, *options: str, release: str = "") -> None:
        # Short, because the paths of Unix sockets are limited; open for others to pass, because tests change user.
        self.root = Path(tempfile.mkdtemp(prefix="shoal-"))
        self._began_s = time.monotonic()
        self.root.chmod(0o711)
        self.state = self.root / "state"
        self.point = self.root / "mnt"
        self._options = options
        self._release = release  # the directory of the package that its processes run; empty: this one
        self._mounts: dict[str, subprocess.Popen[bytes]] = {}
        self._seen: set[processes.Identity] = set()
        running.add(self)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        try:
            if failure is not None:
                print(self.logs())  # they are gone by the time of the report
        finally:
            self.close()

    # --- commands ----------------------------------------------------------------------------------------------------

    def run(self, *arguments: object) -> str:
        """A command that has to succeed; returns its stdout."""
        done = shoal(*arguments, release=self._release)
        assert done.returncode == 0, f"shoal {' '.join(map(str, arguments))}: {done.returncode}: {done.stderr}"
        return done.stdout

    def up(self) -> None:
        """Start whatever does not run, the mount included; returns when it answers."""
        self.run("up", self.point, "--state", self.state, "--mkdir", "-d", *self._options)

    def mount(
        self,
        name: str,
        options: str = "",
        program: Sequence[object] = ("-m", "shoalfs"),
        *,
        own_pids: bool = False,
        may_trace: bool = True,
        release: str = "",
    ) -> Path:
        """One more mount of the same cluster, at a directory of this name. The interpreter runs ``program``.
        ``own_pids``: in a PID namespace, from which it cannot see the programs that use it. ``may_trace``: False
        drops CAP_SYS_PTRACE, which a user's mount lacks. ``release``: another than the cluster's."""
        point = self.root / name
        with suppress(FileExistsError):  # a killed mount may still be there, which fails any stat
            point.mkdir()
        # A fork would have other memory than a mount has, and not the command line that a holder repeats.
        may_fork = "memory" not in options and "holder" not in options
        command = [sys.executable, *program, "mount", point, "--state", self.state, "-o", options]
        if not may_trace:
            command, may_fork = ["setpriv", "--bounding-set=-sys_ptrace", "--inh-caps=-sys_ptrace", *command], False
        if own_pids:
            command, may_fork = ["unshare", "--pid", "--fork", "--kill-child", *command], False
        log = self.state / "log" / f"{name}.log"
        self._mounts[name] = start_server(command, log, may_fork=may_fork, release=release or self._release)
        mountpoint.wait_answers(str(point), COMMAND_S)
        return point

    def umount(self, name: str, *, may_have_lost: bool = False) -> None:
        """Take such a mount off in order; returns when its process has ended. ``may_have_lost``: the test has made it
        lose changes, which the command then reports."""
        done = shoal("umount", self.root / name)
        has_lost = may_have_lost and "changes were lost earlier" in done.stderr
        assert done.returncode == int(has_lost), f"shoal umount {name}: {done.returncode}: {done.stderr}"
        assert self._mounts.pop(name).wait(COMMAND_S) == int(has_lost)

    def terminate(self, name: str) -> int:
        """SIGTERM to such a mount; returns what its process ended with."""
        process = self._mounts.pop(name)
        process.terminate()
        try:
            return process.wait(COMMAND_S)
        finally:
            if process.poll() is None:
                kill_both(process.pid)
            process.wait()

    def kill_mount(self, name: str) -> None:
        """SIGKILL to both processes of such a mount. Mounting again under its name ends its session."""
        process = self._mounts.pop(name)
        kill_both(process.pid)
        process.wait()

    def hide(self, name: str, *options: object) -> subprocess.Popen[bytes]:
        """Take such a mount out of sight; returns its process, which ends when nobody uses it any more."""
        self.run("umount", "-l", self.root / name, *options)
        return self._mounts.pop(name)

    def down(self) -> None:
        """Stop in order. Nothing may be left running, and nothing mounted."""
        known = self.records()
        self.run("down", "--state", self.state)
        left = [record.name for record in known if processes.is_running(record.process)]
        assert not left, f"still running after shoal down: {left}"
        assert not self._mounted(), f"still mounted after shoal down: {self._mounted()}"

    def findings(self) -> list[dict[str, Any]]:
        """What `shoal fsck` finds. Without its process: starting an interpreter hundreds of times takes minutes."""
        check = partial(fsck.check, deep=False, grace_ms=UNKNOWN_CHUNK_GRACE_S * 1000)
        findings: list[dict[str, Any]] = call(locate(None, None, str(self.state)), check).as_json()["findings"]
        return findings

    def page(self) -> str:
        """The address of the web page. Once it is opened, it polls the leader."""
        return (self.state / "run/ui.address").read_text().strip()

    def counters(self) -> dict[str, int]:
        """What the leader has counted."""
        return dict(self.status()["counters"])

    def status(self) -> dict[str, Any]:
        """What `shoal status` says, also if something is down or missing at the moment, which is code 1."""
        done = shoal("status", "--state", self.state, "-o", "json")
        assert done.returncode in (0, 1), f"shoal status: {done.returncode}: {done.stderr}"
        told: dict[str, Any] = json.loads(done.stdout)
        return told

    def clients(self, point: Path) -> list[str]:
        """The sessions of mounts at this point: host:process:point."""
        names = [session["client"] for session in self.status()["sessions"]]
        return [name for name in names if name.endswith(f":{point}")]

    def process_at(self, point: Path) -> processes.Identity:
        """The server of the one mount at this point."""
        (client,) = self.clients(point)
        process = processes.identity(int(client.split(":")[1]))
        assert process is not None
        return process

    def has_inode(self, ino: int) -> bool:
        """Whether the leader has it, with a name or without."""

        async def ask(operator: Operator) -> bool:
            try:
                await operator.leader.call(GETATTR, GetAttr(InodeId(ino)))
            except PosixError as error:
                if error.errno != errno.ESTALE:
                    raise
                return False
            return True

        return call(locate(None, None, str(self.state)), ask)

    def fsck(self) -> None:
        """Every invariant holds and every byte that is promised is there; otherwise the report is the failure."""
        findings = self.findings()
        assert not findings, json.dumps(findings, indent=2)

    # --- processes ---------------------------------------------------------------------------------------------------

    def records(self) -> list[RunRecord]:
        found = StateDir(str(self.state)).records()
        self._seen.update(record.process for record in found)
        return found

    def dead(self) -> list[str]:
        """The processes that were started and have ended without being asked to."""
        ended = [record.name for record in self.records() if not processes.is_running(record.process)]
        return ended + [name for name, process in self._mounts.items() if process.poll() is not None]

    def kill(self, *kinds: str) -> None:
        """SIGKILL every process of these kinds, or of this name, at once, as far as signals can. A mount has two."""
        chosen = [record for record in self.records() if record.kind in kinds or record.name in kinds]
        assert chosen, f"no process {kinds} among {self.records()}"
        for record in chosen:
            assert processes.is_running(record.process), f"{record.name} had ended already"
            if record.kind == "mount":
                kill_both(record.process.pid)
            else:
                os.kill(record.process.pid, signal.SIGKILL)
        for record in chosen:
            assert processes.wait_end(record.process, 10.0), f"{record.name} survived SIGKILL"

    @contextmanager
    def unhung(self, seconds: float = HUNG_S) -> Iterator[None]:
        """End the mounts if the block lasts longer. A call into a mount that hangs cannot be interrupted otherwise."""
        started = [record.process.pid for record in self.records() if record.kind == "mount"]
        started += [process.pid for process in self._mounts.values()]
        pids = [str(one) for pid in started for one in {pid, server_of(pid)}]
        if not pids:
            yield
            return
        script = f"sleep {seconds} && kill -KILL {' '.join(pids)}"
        watchdog = subprocess.Popen(["/bin/sh", "-c", script], start_new_session=True)
        try:
            yield
        finally:
            os.killpg(watchdog.pid, signal.SIGKILL)
            watchdog.wait()

    # --- the end -----------------------------------------------------------------------------------------------------

    def logs(self) -> str:
        """The last lines of every log."""
        parts = []
        for path in sorted((self.state / "log").glob("*.log")):
            lines = path.read_text(errors="replace").splitlines()[-_LOG_LINES:]
            parts += [f"== {path.name}", *(line[:_LOG_LINE_CHARS] for line in lines)]
        return "\n".join(parts)

    def close(self) -> None:
        """Take everything off the machine: processes, mounts, files. Mounts go first, so that no umount can hang."""
        for child in self._mounts.values():
            if child.poll() is None:
                kill_both(child.pid)
            child.wait()
        self.records()
        for process in self._seen:
            if processes.is_running(process):
                kill_both(process.pid)
                processes.wait_end(process, 10.0)
        for point in self._mounted():
            quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "check": False}
            if subprocess.run(["umount", point], **quiet).returncode != 0:
                subprocess.run(["umount", "-l", point], **quiet)
        assert not self._mounted(), f"cannot unmount {self._mounted()}"
        keep_logs(self.state / "log", self.root.name, self._began_s)
        shutil.rmtree(self.root)
        running.discard(self)

    def _mounted(self) -> list[str]:
        """What is mounted under our directory, the last made first."""
        inside = f"{self.root}/"
        return [mount.point for mount in reversed(mountinfo.mounts()) if mount.point.startswith(inside)]


def attach_logs(report: pytest.TestReport) -> None:
    """Put the daemons' last words beside a failure."""
    if report.failed:
        report.sections += [(f"cluster {cluster.root.name}", cluster.logs()) for cluster in running]
