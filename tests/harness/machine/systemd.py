"""Machines that boot a real systemd as their first process, each in namespaces of its own.

The root of a machine is a directory on its host's disk, and lasts over reboots. It has /usr of this machine under an
overlay, a new /etc and /var, and Python and this checkout read-only. Nothing else of this machine is in it.

What keeps this machine safe from a guest:

- A guest starts only the units named in ``_WANTED``. All others that /usr enables are removed in the overlay, and so
  are all generators except that of fstab.
- /proc/sys and /sys are read-only, /dev has no disks, and the capabilities for clocks, modules and the kernel's log are
  dropped.
- Its cgroup namespace begins at a cgroup that is made for it, and its mounts propagate nowhere.
"""

import compileall
import contextlib
import functools
import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import shoalfs
from harness.cluster import require_fuse
from harness.machine.hosts import Host, Hosts, require_hosts
from harness.machine.machines import PATIENCE_S, Machine
from harness.waits import wait_until
from shoalfs.host import mountinfo

_SYSTEMD = "/usr/lib/systemd/systemd"
_REPOSITORY = Path(__file__).parents[3]
_LIFE_S = 900  # of a guest whose test was killed
_LOGIN = "/sys/fs/cgroup/system.slice/login.service/cgroup.procs"
_DROPPED = "-sys_time,-sys_module,-sys_rawio,-syslog,-audit_control,-audit_read,-wake_alarm,-mac_admin"
_COPIED = ("alternatives", "ld.so.cache", "login.defs", "os-release")  # from /etc
_WANTED = {
    "sysinit.target": ("systemd-journald.service", "systemd-journal-flush.service"),
    "multi-user.target": ("network.service", "remote-fs.target", "login.service"),
}
_MASKED = ("systemd-remount-fs.service", "systemd-journald-audit.socket", "swap.target", "tmp.mount")
_FILES = {
    "passwd": "root:x:0:0::/root:/bin/sh\nuser:x:1000:1000::/home:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n",
    "group": "root:x:0:\ntty:x:5:\nsystemd-journal:x:101:\nuser:x:1000:\nnogroup:x:65534:\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
    "fstab": "",
    "systemd/journald.conf": "[Journal]\nStorage=persistent\nSystemMaxUse=32M\nReadKMsg=no\nAudit=\n",
    # As ifupdown does, it takes the link down when it is stopped.
    "systemd/system/network.service": """
[Unit]
DefaultDependencies=no
Wants=network.target
After=local-fs.target
Before=network.target network-online.target shutdown.target
Conflicts=shutdown.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
""",
    # The operator's commands run in it. It is ordered as a session is, and what they leave is stopped with it.
    "systemd/system/login.service": """
[Unit]
After=network.target remote-fs.target
[Service]
ExecStart=sleep infinity
""",
}

# Takes the host's disk, its boot id, and the directories that the guest may read.
_BOOT = rf"""
set -e
umask 022
disk=$1 boot_id=$2
shift 2
mount --bind "$disk/root" "$disk/root"
cd "$disk/root"
mount -t overlay overlay -o "lowerdir=/usr,upperdir=$disk/upper,workdir=$disk/work" usr
if [ ! -e ../installed ]; then
    for folder in usr/lib/systemd usr/local/lib/systemd; do
        rm -rf $folder/system/*.wants $folder/system/*.requires $folder/system/*.upholds $folder/system-shutdown
    done
    find usr/lib/systemd/system-generators -mindepth 1 ! -name systemd-fstab-generator -delete
    rm -rf usr/local/lib/systemd/system-generators usr/sbin/mount.shoal usr/sbin/umount.fuse.shoalfs
    touch ../installed
fi
for shared; do
    mkdir -p ".$shared"
    mount --bind -o ro "$shared" ".$shared"
done
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount --bind -o ro "$boot_id" proc/sys/kernel/random/boot_id
mount -t sysfs sysfs sys
mount -o remount,bind,ro sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fuse dev
chmod 666 dev/fuse
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
pivot_root . .
umount -l .
cd /
mount --make-rshared /
exec env -i container=shoal-test /usr/bin/setpriv --bounding-set {_DROPPED} {_SYSTEMD} --unit=multi-user.target
"""


class SystemdMachine(Machine):
    """``shared``: a directory of this machine that the guest can read at the same path."""

    def __init__(self, hosts: Hosts, host: Host, name: str) -> None:
        self.host = host
        self.name = name
        self.typed: set[str] = set()
        self.release = ""
        self.shared = hosts.root / "shared"
        self.root = host.root / "root"  # as it is on the disk, also while the machine is off
        self._log = hosts.root / f"{name}.log"
        self._cgroup = _own_cgroup() / host.netns
        self._unshare: subprocess.Popen[bytes] | None = None
        self.shared.mkdir(exist_ok=True)
        self.shared.chmod(0o755)
        self._install()

    def _install(self) -> None:
        with _umask(0o022):
            for folder in (
                "proc",
                "sys",
                "dev",
                "run",
                "usr",
                "root",
                "srv/disk1",
                "mnt",
                "var/lib",
                "var/log/journal",
            ):
                (self.root / folder).mkdir(parents=True, exist_ok=True)
            for folder in (self.host.root / "upper", self.host.root / "work", self.root / "tmp", self.root / "var/tmp"):
                folder.mkdir()
            for folder in ("tmp", "var/tmp"):
                (self.root / folder).chmod(0o1777)
            for link in (path for path in Path("/").glob("*") if path.is_symlink() and path.name in os.listdir("/usr")):
                (self.root / link.name).symlink_to(f"usr/{link.name}")
            etc = self.root / "etc"
            own = {"hostname": f"{self.name}\n", "machine-id": f"{secrets.token_hex(16)}\n"}
            for name, text in (_FILES | own).items():
                (etc / name).parent.mkdir(parents=True, exist_ok=True)
                (etc / name).write_text(text)
            for path in filter(Path.exists, (Path("/etc", name) for name in _COPIED)):
                shutil.copytree(path, etc / path.name, symlinks=True) if path.is_dir() else shutil.copy(path, etc)
            (self.root / "var/run").symlink_to("../run")
            (etc / "mtab").symlink_to("../proc/self/mounts")
            units = etc / "systemd/system"
            for unit in _MASKED:
                (units / unit).symlink_to("/dev/null")
            for target, wanted in _WANTED.items():
                (units / f"{target}.wants").mkdir()
                for unit in wanted:
                    place = "/etc/systemd/system" if (units / unit).exists() else "/usr/lib/systemd/system"
                    (units / f"{target}.wants" / unit).symlink_to(f"{place}/{unit}")

    # --- its power ---------------------------------------------------------------------------------------------------
    def power_on(self) -> None:
        """Returns at once; see :meth:`wait_booted`."""
        self.host.new_boot()
        self._cgroup.mkdir()
        readable = {Path(path) for path in (sys.base_prefix, sys.prefix, _REPOSITORY, self.shared)}
        readable |= {path.resolve() for path in readable}
        command = [
            *("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', self._cgroup),
            *("timeout", "--foreground", "--signal=KILL", _LIFE_S, "nsenter", f"--net=/run/netns/{self.host.netns}"),
            *("unshare", "--pid", "--mount", "--uts", "--ipc", "--cgroup", "--kill-child", "--propagation=private"),
            *("sh", "-c", _BOOT, "sh", self.host.root, self.host.boot_id),
            *sorted(path for path in readable if not path.is_relative_to("/usr")),
        ]
        with open(self._log, "ab") as log:
            self._unshare = subprocess.Popen(
                [*map(str, command)], stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/"
            )

    def wait_booted(self) -> None:
        """Until the operator can log in. Servers and mounts may still be starting."""
        login = self._cgroup / _LOGIN.removeprefix("/sys/fs/cgroup/")
        wait_until(lambda: login.exists() or self._unshare.poll() is not None, f"{self.name} has booted", PATIENCE_S)
        assert self._unshare.poll() is None, self._log.read_text()
        self.pid = _child_of(_child_of(self._unshare.pid))

    def shut_down(self) -> None:
        """By `systemctl reboot`, up to the point where the machine would start again."""
        self.attempt("systemctl --no-block reboot")  # the shutdown may end the command itself
        self._unshare.wait(_LIFE_S / 3)
        self.crash()

    def reboot(self) -> None:
        self.shut_down()
        self.power_on()
        self.wait_booted()

    def crash(self) -> None:
        """All that runs there is killed."""
        if self._unshare is None:
            return
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, ValueError):
            if self._unshare.poll() is None:
                os.kill(_child_of(_child_of(self._unshare.pid)), signal.SIGKILL)  # the kernel kills all the others
        self.host.kill()
        self._unshare.wait(PATIENCE_S)
        self._unshare = None
        events = self._cgroup / "cgroup.events"
        wait_until(lambda: "populated 0" in events.read_text(), f"nothing runs on {self.name}", PATIENCE_S)
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(directory)

    def reinstall(self) -> None:
        """A new system on the same machine. Only the disks in /srv keep their files."""
        self.crash()
        (self.root / "srv").rename(self.host.root / "srv")
        for folder in ("root", "upper", "work"):
            shutil.rmtree(self.host.root / folder)
        (self.host.root / "installed").unlink()
        self.root.mkdir()
        self.root.chmod(0o755)
        (self.host.root / "srv").rename(self.root / "srv")
        self._install()
        self.power_on()
        self.wait_booted()
        self.run("useradd --system other")  # so the servers' user gets another number than before

    # --- what runs there ---------------------------------------------------------------------------------------------
    def namespaces(self) -> list[str]:
        outside = [f"/proc/{self.pid}/ns/{kind}" for kind in ("pid", "net", "uts", "ipc", "mnt")]
        return [*outside, _LOGIN, "/proc/1/ns/cgroup"]

    def shell(self, line: str) -> list[str]:
        enter = ["nsenter", f"--target={self.pid}", "--pid", "--mount", "--net", "--uts", "--ipc"]
        return [*enter, "sh", "-c", f'echo 0 >{_LOGIN} && exec nsenter --target=1 --cgroup sh -c "$0"', line]

    def install_release(self, release: str) -> None:
        """For commands, and for the units that start from now on. It must be in ``shared``."""
        self.release = release
        self.run(f"systemctl set-environment PYTHONPATH={release}")

    def is_idle(self) -> bool:
        commands = (path.read_bytes() for path in self.path("/proc").glob("[0-9]*/cmdline"))
        try:
            return not any(b"shoalfs" in command for command in commands)
        except FileNotFoundError, ProcessLookupError:
            return False

    def journal(self, *options: str) -> str:
        """Of all boots."""
        command = ["journalctl", f"--directory={self.root}/var/log/journal", "--no-pager", "--quiet", *options]
        return subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=PATIENCE_S).stdout

    def mount_logs(self) -> str:
        paths = sorted(self.root.glob("var/lib/shoalfs*/log/mount-*.log"))
        return "".join(path.read_text() for path in paths if not path.is_symlink())

    def logs(self) -> str:
        journal = self.journal("--lines=60", "--output=short-precise")
        return f"--- {self.name}\n{self._log.read_text()}{journal}{self.mount_logs()[-3000:]}"


@contextlib.contextmanager
def booted(*names: str) -> Iterator[list[SystemdMachine]]:
    """Their logs are printed at the end."""
    _require_systemd()
    _compile()
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(contextlib.closing(Hosts(len(names), disk_mib=512)))
        machines = [SystemdMachine(hosts, host, name) for host, name in zip(hosts.hosts, names, strict=True)]
        for machine in machines:
            stack.callback(machine.crash)
            machine.power_on()
        stack.callback(lambda: print(*(machine.logs() for machine in machines), sep="\n"))
        for machine in machines:
            machine.wait_booted()
        yield machines


def _require_systemd() -> None:
    """Skip where the machine cannot boot one. In CI that fails."""
    require_hosts()
    require_fuse()
    why = ""
    if not os.path.exists(_SYSTEMD):
        why = f"{_SYSTEMD}: not installed"
    elif not os.path.islink("/bin"):
        why = "/bin is not merged into /usr"
    elif (cgroup := _own_cgroup()) is None or not os.access(cgroup, os.W_OK):
        why = "no cgroup of version 2 can be made"
    if why:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"NOT RUN: a real systemd: {why}")


@functools.cache
def _compile() -> None:
    """Guests cannot write byte code, and would compile the program at each start."""
    for folder in filter(Path.is_dir, Path(shoalfs.__file__).parent.iterdir()):
        compileall.compile_dir(folder.resolve(), quiet=1)


def _own_cgroup() -> Path | None:
    points = [mount.point for mount in mountinfo.mounts() if mount.fstype == "cgroup2"]
    own = [line[4:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::/")]
    return Path(points[0], own[0]) if points and own else None


def _child_of(pid: int) -> int:
    """Its only one. Raises ValueError if it has none."""
    return int(subprocess.run(["pgrep", "--parent", str(pid)], capture_output=True, text=True).stdout)


@contextlib.contextmanager
def _umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)
