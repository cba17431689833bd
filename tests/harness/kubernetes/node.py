"""Node: a machine for a kubelet, made of namespaces and cgroups of its own.

Its root is an empty directory with this machine's /usr, Python and checkout bound into it, read-only. Nothing else that
is mounted here is in it, so it keeps no mount of another test alive. Its network has one bridge and no route out. It
cannot write the kernel's settings, except those of its own network, and it sees only its own cgroups.

When its first process ends the kernel ends all others, and its mounts and devices go with the namespaces.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from harness.waits import wait_until

REPOSITORY = Path(__file__).parents[3]
NAME = "node-1"
ADDRESS = "10.213.78.1"
NETWORK = "10.213.78.0/24"
BRIDGE = "pods"
PROGRAMS = sorted({"/usr", sys.base_prefix, sys.prefix, str(REPOSITORY)})
PATH = f"{os.path.dirname(sys.executable)}:/usr/sbin:/usr/bin:/sbin:/bin"
LINKS = {name: os.readlink(f"/{name}") for name in ("bin", "sbin", "lib", "lib64") if os.path.islink(f"/{name}")}
COMMAND_S = 400.0

_LIFE_S = 900  # of a node whose test was killed
_CGROUPS = Path("/sys/fs/cgroup")
# The kubelet would set these for the whole machine. It finds plain files with the values that it wants.
_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
_BOOT = """
umask 022
hostname {name}
mount --bind "$0" "$0"
cd "$0"
mkdir -p proc sys dev run tmp srv mnt old var/lib var/log
for folder in {programs}; do
    mkdir -p ".$folder"
    mount --bind -o ro "$folder" ".$folder"
done
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount --bind /proc/sys/net proc/sys/net
for setting in {settings}; do
    mount --bind "settings/$setting" "proc/sys/$setting"
done
mount -t sysfs -o ro sysfs sys
mount -t tmpfs cgroups sys/fs/cgroup
for controllers in {hierarchies}; do
    mkdir "sys/fs/cgroup/${{controllers#name=}}"
    mount -t cgroup -o "$controllers" cgroup "sys/fs/cgroup/${{controllers#name=}}"
done
mount -t tmpfs -o mode=755 devices dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/fuse dev
ln -s null dev/kmsg
mkdir dev/shm
ip link set lo up
ip link add {bridge} address 02:00:00:00:00:01 type bridge
ip address add {address}/24 dev {bridge}
ip link set {bridge} up
pivot_root . old
cd /
umount -l /old
mount --make-rshared /
touch /booted
exec tini sleep {life_s}
"""


def own_cgroups() -> dict[str, Path]:
    """The directories of this process in the hierarchies of version 1, by their controllers."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    found = {kinds: _CGROUPS / kinds.removeprefix("name=") / path.lstrip("/") for _, kinds, path in lines if kinds}
    return {kinds: path for kinds, path in found.items() if path.is_dir()}


class Node:
    """``root``: its files, without what is mounted there. ``more_path``: a directory of programs in the checkout."""

    def __init__(self, more_path: Path) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="node-", dir="/var/tmp"))  # on a disk: /tmp may be memory
        self._env = {"PATH": f"{more_path}:{PATH}", "HOME": "/srv"}
        self._cgroups: list[Path] = []
        self._processes: list[subprocess.Popen[bytes]] = []
        self._first = 0

    def boot(self) -> None:
        self._make_cgroups()
        self._make_files()
        script = _BOOT.format(
            name=NAME,
            programs=shlex.join(PROGRAMS),
            settings=" ".join(_SETTINGS),
            hierarchies=" ".join(own_cgroups()),
            bridge=BRIDGE,
            address=ADDRESS,
            life_s=_LIFE_S,
        )
        namespaces = ["--mount", "--net", "--pid", "--uts", "--ipc", "--cgroup"]
        process = self._spawn("boot", ["unshare", *namespaces, "--kill-child", "sh", "-ec", script, self.root])
        wait_until(lambda: (self.root / "booted").exists() or process.poll() is not None, "the node has booted", 90)
        assert process.poll() is None, self.logs()
        self._first = int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text())

    def _make_cgroups(self) -> None:
        for controllers, own in own_cgroups().items():
            self._cgroups.append(own / f"shoal-node-{os.getpid()}")
            self._cgroups[-1].mkdir()
            for name in ("cpuset.cpus", "cpuset.mems") if "cpuset" in controllers.split(",") else ():
                (self._cgroups[-1] / name).write_text((own / name).read_text())

    def _make_files(self) -> None:
        self.root.chmod(0o755)
        for name, target in LINKS.items():
            (self.root / name).symlink_to(target)
        for name, value in _SETTINGS.items():
            self.write(f"/settings/{name}", f"{value}\n")
        self.write("/etc/passwd", "root:x:0:0::/srv:/bin/sh\n")
        self.write("/etc/group", "root:x:0:\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{ADDRESS} {NAME}\n")
        self.write("/etc/resolv.conf", "")
        self.write("/etc/machine-id", f"{os.urandom(16).hex()}\n")
        (self.root / "var/log").mkdir(parents=True)
        (self.root / "var/run").symlink_to("../run")

    def write(self, path: str, text: str) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def path(self, inside: str) -> Path:
        """A path of the node with its mounts, as this process reaches it."""
        return Path(f"/proc/{self._first}/root{inside}")

    # --- processes ---------------------------------------------------------------------------------------------------

    def _in_cgroups(self, command: Sequence[object]) -> list[str]:
        enter = "".join(f"echo $$ >{shlex.quote(str(cgroup))}/cgroup.procs\n" for cgroup in self._cgroups)
        return ["sh", "-ec", f'{enter}exec "$@"', "sh", *map(str, command)]

    def _inside(self, line: str) -> list[str]:
        return ["nsenter", f"--target={self._first}", "--all", "sh", "-ec", line]

    def _spawn(self, name: str, command: Sequence[object]) -> subprocess.Popen[bytes]:
        with open(self.root / f"var/log/{name}.log", "ab") as log:
            process = subprocess.Popen(
                self._in_cgroups(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._env, cwd="/"
            )
        self._processes.append(process)
        return process

    def start(self, *command: str) -> None:
        """A server, which runs until the node ends."""
        self._spawn(command[0], self._inside(f"exec {shlex.join(command)}"))

    def attempt(self, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a line of the shell as root."""
        ended = [process.args[-1] for process in self._processes if process.poll() is not None]
        assert not ended, f"ended: {ended}"
        command = self._in_cgroups(self._inside(line))
        return subprocess.run(command, input=stdin, capture_output=True, text=True, env=self._env, timeout=COMMAND_S)

    def run(self, line: str, stdin: str = "") -> str:
        """It must succeed. Returns its output."""
        done = self.attempt(line, stdin)
        assert done.returncode == 0, f"# {line}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def processes(self, *words: str) -> dict[int, int]:
        """Those whose command lines have all these words: the id in the innermost container by the id here."""
        found = {}
        for directory, _, _ in os.walk(self._cgroups[0]):
            with suppress(OSError):  # the container has ended
                for pid in Path(directory, "cgroup.procs").read_text().split():
                    with suppress(OSError):
                        if set(words) <= set(Path(f"/proc/{pid}/cmdline").read_text().split("\0")):
                            ids = Path(f"/proc/{pid}/status").read_text().partition("NSpid:")[2].partition("\n")[0]
                            found[int(pid)] = int(ids.split()[-1])
        return found

    # --- the end -----------------------------------------------------------------------------------------------------

    def logs(self) -> str:
        patterns = ("var/log/*.log", "var/log/pods/*/*/*.log", "var/lib/*/log/*.log", "var/lib/*/state/log/*.log")
        parts = []
        for path in sorted(path for pattern in patterns for path in self.root.glob(pattern)):
            with suppress(FileNotFoundError):
                lines = path.read_text(errors="replace").splitlines()[-25:]
                parts += [f"== {path.relative_to(self.root)}", *(line[:500] for line in lines)]
        return "\n".join(parts)

    def close(self) -> None:
        """Also after a boot that failed."""
        if self._first:
            with suppress(ProcessLookupError):
                os.kill(self._first, signal.SIGKILL)
        elif self._processes:
            self._processes[0].kill()
        for process in self._processes:
            process.wait(COMMAND_S)
        wait_until(lambda: all(map(_remove_cgroup, self._cgroups)), "the node's cgroups are empty", 90)
        shutil.rmtree(self.root)


def _remove_cgroup(path: Path) -> bool:
    for directory, _, _ in os.walk(path, topdown=False):
        with suppress(OSError):  # a process is still ending
            os.rmdir(directory)
    return not path.exists()
