"""The commands of docs/operations/lab.md run as printed, each as the user of its prompt, and print what the page shows.

They run in a mount namespace that has the two accounts, and only this cluster's mount, at the path of the page.
"""

import os
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.cluster import COMMAND_S, Cluster
from harness.commands import run_command
from harness.waits import wait_until

PAGE = (Path(__file__).parents[2] / "docs/operations/lab.md").read_text()
USERS = {"root": 0, "alice": 41_001, "bob": 41_002}
MACHINE = """
set -e
mount --bind "$1/passwd" /etc/passwd
mount -t tmpfs none /mnt
mkdir /mnt/shoal
mount --bind "$1/mnt" /mnt/shoal
findmnt -rn -t fuse.shoalfs -o TARGET | grep -vx /mnt/shoal | xargs -r -n 1 umount -lic || true
echo ready
exec cat
"""
# The time, the removal and an inode's number in the trash, and the room on this machine's disk.
VARYING = re.compile(r"^[\d-]{10} [\d:]{8}(\.\d+ +\w{8})?|\d+(?= +(alice|bob) +/)|[\d.]+ \w+(?= free$)", re.MULTILINE)
# Their counters may be some seconds late. `limit set` says so if it has not heard of a job of the user yet.
REPORTS = ("shoal status", "shoal du", "shoal quota list", "shoal limit set")
ERRORS = ("dd: ", "shoal: ")

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


def steps() -> list[tuple[str, str, str]]:
    """Each command of the page with its user before it, and the output that is shown for it."""
    session = "".join(re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL))
    return re.findall(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ ).*\n)*)", session, re.MULTILINE)


@contextmanager
def machine(cluster: Cluster):
    """Yields the path of the namespace."""
    (cluster.root / "passwd").write_text("".join(f"{name}:x:{uid}:{uid}::/:/bin/sh\n" for name, uid in USERS.items()))
    (cluster.root / "passwd").chmod(0o644)
    command = ["unshare", "--mount", "--propagation=private", "sh", "-c", MACHINE, "sh", cluster.root]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        yield f"/proc/{holder.pid}/ns/mnt"


def run(cluster: Cluster, namespace: str, user: str, command: str) -> subprocess.CompletedProcess[str]:
    uid, home = USERS[user], "/" if user == "root" else f"/mnt/shoal/home/{user}"
    env = {"PATH": os.environ["PATH"], "HOME": home, "SHOAL_CONFIG_DIR": str(cluster.root / "none")}
    env |= {} if uid else {"SHOAL_STATE": str(cluster.state)}

    def shell(line: str) -> subprocess.CompletedProcess[str]:
        entering = ["nsenter", f"--mount={namespace}", f"--setuid={uid}", f"--setgid={uid}"]
        words = [*entering, "sh", "-c", f"umask 022; cd && {line}"]
        return subprocess.run(words, env=env, capture_output=True, text=True, timeout=COMMAND_S)

    if not command.startswith("shoal "):
        return shell(command)
    arguments = shell(rf"printf '%s\n' {command}").stdout.splitlines()[1:]
    return run_command(arguments, env=env, namespaces=[namespace], uid=uid, timeout_s=COMMAND_S)


def compared(text: str) -> list[list[str]]:
    """The words of each line."""
    return list(map(str.split, VARYING.sub("_", text).splitlines()))


def follow(cluster: Cluster, namespace: str, user: str, command: str, shown: str) -> None:
    def prints_it() -> bool:
        done = run(cluster, namespace, user, command)
        print(f"{user}$ {command}\n{done.stderr}{done.stdout}", end="")
        assert bool(done.returncode) == shown.startswith(ERRORS), f"{command}: {done.stderr}"
        return compared(shown) in map(compared, (done.stdout + done.stderr, done.stderr + done.stdout))

    if command.startswith(REPORTS):
        wait_until(prints_it, f"{command} prints what the page shows")
    else:
        assert prints_it(), command


def test_week_in_a_lab_runs_as_printed(fresh: Cluster):
    assert len(steps()) == len(re.findall(r"^\w+\$ ", PAGE, re.MULTILINE)) > 0
    fresh.up()
    with machine(fresh) as namespace:
        for step in steps():
            follow(fresh, namespace, *step)
        os.rename(fresh.point / "shared/train.bin", fresh.point / "home/bob/train.bin")
        hidden = run(fresh, namespace, "alice", "shoal du --mine /mnt/shoal")
        outside = run(fresh, namespace, "alice", "shoal du /home")
    assert "name a path below a mount, such as /mnt/shoal" in outside.stderr
    assert hidden.returncode == 1, "a directory that she cannot read now has a file of hers"
    assert "/mnt/shoal/home/bob: Permission denied" in hidden.stderr
