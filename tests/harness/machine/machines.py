"""Hosts on which an operator types commands: each has its own name, /etc, /sbin, /var/lib, /run, /srv and /mnt.

What a command writes there is on the host's disk, and never reaches this machine's own folders. These have no
systemd; those of systemd.py have.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

from harness.commands import run_command
from harness.machine.hosts import Host, Hosts, run
from harness.waits import wait_until

KEYS = "/etc/shoalfs/shoal"
PATIENCE_S = 90.0
_LIFE_S = 900  # of a host whose test was killed
_COMMAND_S = 180.0
_BOOT = rf"""
set -e
umask 022
cd "$1"
hostname "$2"
for folder in etc usr/sbin; do
    mkdir -p upper/$folder work/$folder
    mount -t overlay overlay -o "lowerdir=/$folder,upperdir=$1/upper/$folder,workdir=$1/work/$folder" /$folder
done
for folder in var/lib run srv mnt; do
    mkdir -p $folder
    mount --bind $folder /$folder
done
rm -rf /etc/shoalfs /usr/sbin/mount.shoal /usr/sbin/umount.fuse.shoalfs
: >/etc/fstab
rm -f /etc/resolv.conf
mkdir /srv/disk1 /mnt/shoal
cd /
touch "$1/booted"
exec sleep {_LIFE_S}
"""


class Machine:
    """``typed``: the lines that it has run, with TOKEN in place of each token. ``release``: see next_release.py; empty:
    this one is installed."""

    def __init__(self, hosts: Hosts, host: Host, name: str) -> None:
        self.host = host
        self.name = name
        self.typed: set[str] = set()
        self.release = ""
        log = hosts.root / f"{name}.log"
        self._holder = host.start(["unshare", "--uts", "sh", "-c", _BOOT, "sh", host.root, name], log)
        wait_until(lambda: (host.root / "booted").exists() or self._holder.poll() is not None, f"{name} has booted")
        assert self._holder.poll() is None, log.read_text()
        self.pid = self._holder.pid

    def path(self, inside: str) -> Path:
        """A path of that machine, as this process reaches it."""
        return Path(f"/proc/{self.pid}/root{inside}")

    def namespaces(self) -> list[str]:
        """What a command enters, for :func:`run_command`."""
        return [f"/proc/{self.pid}/ns/{kind}" for kind in ("net", "uts", "mnt")]

    def shell(self, line: str) -> list[str]:
        """The command that runs this line there."""
        return ["nsenter", f"--target={self.pid}", "--mount", "--net", "--uts", "sh", "-c", line]

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        """Run a line of the shell as root."""
        self.typed.add(" ".join("TOKEN" if word.startswith("shoal1-") else word for word in line.split()))
        env = {name: value for name, value in os.environ.items() if not name.startswith(("SHOAL_", "XDG_"))}
        env |= {"PATH": f"{os.path.dirname(sys.executable)}:{env['PATH']}", "HOME": "/srv"}
        env |= {"PYTHONPATH": self.release} if self.release else {}
        if plain := re.fullmatch(r"(?:cd (/[\w/]*) && )?shoal ([\w /:.-]+)", line):  # needs no shell, nor interpreter
            where = {"namespaces": self.namespaces(), "cwd": plain[1] or "/"}
            return run_command(plain[2].split(), env=env, release=self.release, timeout_s=_COMMAND_S, **where)
        return subprocess.run(
            self.shell(line),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=env,
            timeout=_COMMAND_S,
        )

    def run(self, line: str) -> str:
        """It must succeed. Returns its output."""
        done = self.attempt(line)
        assert done.returncode == 0, f"{self.name}# {line}\n{done.stdout}{done.stderr}\n{self.logs()}"
        return done.stdout.strip()

    def json(self, line: str) -> Any:
        done = self.attempt(f"{line} -o json")
        assert done.stdout, f"{self.name}# {line}\n{done.stderr}"
        return json.loads(done.stdout)

    def refuses(self, line: str, why: str) -> None:
        """It must fail with one line that says ``why``, and change no file."""
        before = self.files()
        done = self.attempt(line)
        assert done.returncode in (1, 2), (line, done)
        assert why in done.stderr, (line, done.stderr)
        assert done.stderr.count("\n") == 1, (line, done.stderr)
        assert self.files() == before, line

    def files(self) -> set[str]:
        """Those that `shoal cluster` may make, without what running servers make in them."""
        patterns = ("etc/shoalfs/*", "etc/shoalfs/*/*.???", "usr/sbin/*mount*shoal*", "var/lib/shoalfs/*", "srv/*/*")
        root = self.path("/")
        return {str(path.relative_to(root)) for pattern in patterns for path in root.glob(pattern)}

    def is_idle(self) -> bool:
        return run("ip", "netns", "pids", self.host.netns).stdout.split() == [str(self._holder.pid)]

    def crash(self) -> None:
        """All that runs there ends, for good."""
        self.host.kill()

    def logs(self) -> str:
        files = sorted(self.host.root.glob("var/lib/shoalfs/log/*.log"))
        return "\n".join(f"--- {self.name} {path.name}\n{path.read_text()[-3000:]}" for path in files)


def boot(hosts: Hosts, *names: str) -> list[Machine]:
    return [Machine(hosts, host, name) for host, name in zip(hosts.hosts, names, strict=True)]


def eventually(condition, what: str) -> None:
    wait_until(condition, what, PATIENCE_S)


def wait_healthy(machine: Machine) -> None:
    eventually(lambda: machine.attempt("shoal status").returncode == 0, "the cluster is healthy")
