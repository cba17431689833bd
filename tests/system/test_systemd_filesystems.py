"""Under a real systemd: filesystems with three metadata nodes each, by the commands of their page, under load."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from harness.daemons import next_release
from harness.machine.machines import Machine, eventually
from harness.machine.systemd import booted
from harness.workloads.workload import stored_bytes
from system.test_systemd_maintenance import FILE_BYTES, JOB

pytestmark = pytest.mark.release

PAGE = (Path(__file__).parents[2] / "docs/operations/filesystems.md").read_text()
LINES = re.findall(r"^    \w+# (.*)$", PAGE, re.MULTILINE)
# The steps between them, after a lost machine, are in tests/chaos/test_filesystem_repairs.py.
CREATE, STATUS, FSTAB, MOUNT, LS, *_, SHARE, MOVE, LIST, REMOVE = LINES


def count(machine: Machine, directory: str) -> int:
    return len(list(machine.path(directory).iterdir()))


@contextmanager
def job_in(machine: Machine, directory: str) -> Iterator[None]:
    """A job that takes any error for its end runs during the block. Afterwards all its files are verified."""
    machine.run(f"mkdir {directory}")
    command = [sys.executable, "-c", JOB, machine.path(directory)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        try:
            goes_on(machine, directory)
            yield
            steps = int(job.communicate("", timeout=120)[0])
        finally:
            job.kill()
    for step in range(steps):
        assert stored_bytes(machine.path(f"{directory}/{step}")) == Random(step).randbytes(FILE_BYTES)


def goes_on(machine: Machine, directory: str) -> None:
    before = count(machine, directory)
    eventually(lambda: count(machine, directory) > before + 5, f"the job in {directory} goes on")


def rows_of(machine: Machine) -> dict[str, dict]:
    return {row["name"]: row for row in machine.json("shoal status")["filesystems"]}


def test_filesystem_is_added_under_load_and_outlives_the_first_a_disk_and_a_machine():
    with booted("a", "b", "c", "d", "train1") as (a, b, c, d, train1):
        a.run("shoal cluster init --disk /srv/disk1")
        for machine in (b, c):
            machine.run(f"{a.run('shoal cluster token create metadata')} --disk /srv/disk1")
        train1.run(a.run("shoal cluster token create client"))
        for line in ("mkdir /mnt/shoal", FSTAB, MOUNT):
            train1.run(line)
        assert a.run("systemctl show --value -p MainPID shoal-filesystems") == "0", "one filesystem needs no follower"

        with job_in(train1, "/mnt/shoal/main/job"):
            a.run(CREATE)
            eventually(lambda: train1.attempt("ls /mnt/shoal/kv").returncode == 0, "it appears")
            assert train1.run(LS).split() == ["kv", "main"]
            with job_in(train1, "/mnt/shoal/kv/job"):
                the_first_is_stopped(a, b, c, train1)
                a_disk_is_replaced(a, c)
                a_machine_is_rebooted(a, b)
                a_node_moves_and_a_machine_is_revoked(a, b, c, d)
                goes_on(train1, "/mnt/shoal/kv/job")
        for name in ("main", "kv"):
            a.run(f"shoal fsck --filesystem {name}")

        train1.reboot()
        train1.run("systemctl start mnt-shoal.mount")
        eventually(lambda: train1.attempt("ls /mnt/shoal/kv/job /mnt/shoal/main/job").returncode == 0, "it mounts")
        train1.run("umount /mnt/shoal")
        a.run(REMOVE)
        eventually(lambda: not b.run("find /etc/systemd /srv/disk1 -name '*kv*'"), "its units and data are gone")
        d.run("shoal cluster leave --purge --yes")
        assert d.run("find /etc/systemd -name 'shoal*'") == ""


def the_first_is_stopped(a: Machine, b: Machine, c: Machine, train1: Machine) -> None:
    for machine in (a, b, c):
        machine.run("shoal cluster stop --force --filesystem main")
    b.run("systemctl restart shoal-mds-shoal:kv shoal-chunkserver-shoal:kv")
    goes_on(train1, "/mnt/shoal/kv/job")
    assert [rows_of(a)[name]["health"] == "broken" for name in ("main", "kv")] == [True, False]
    for machine in (a, b, c):
        machine.run("shoal cluster start")
    a.run("shoal status --wait --timeout 2min")
    goes_on(train1, "/mnt/shoal/main/job")


def a_disk_is_replaced(a: Machine, c: Machine) -> None:
    (old,) = (row["id"] for row in a.json("shoal target list") if row["node"] == "c")
    c.run("install -d -m 700 -o shoalfs /srv/new")
    a.run(f"shoal target replace {old} /srv/new")
    c.run("rm -r /srv/disk1/shoal && sed -i 's#^targets = .*#targets = []#' /etc/shoalfs/shoal.toml")
    assert [len(row["targets"]) for row in rows_of(a).values()] == [3, 3]


def a_machine_is_rebooted(a: Machine, b) -> None:
    a.run("shoal status --wait --timeout 2min")
    b.run("shoal cluster stop --back-in 1h")
    assert b.attempt("systemctl is-active shoal-mds-shoal:kv shoal-filesystems").stdout.split() == ["inactive"] * 2
    for row in rows_of(a).values():
        assert [target["node"] for target in row["targets"] if target["back_by_ns"]] == ["b"]
    b.run("shoal cluster start --filesystem main")
    a.run("shoal status --wait --timeout 2min --filesystem main")
    a.refuses("shoal cluster stop", "filesystem kv: ")
    b.reboot()
    a.run("shoal status --wait --timeout 2min")


def a_node_moves_and_a_machine_is_revoked(a: Machine, b: Machine, c: Machine, d: Machine) -> None:
    d.run(f"{a.run('shoal cluster token create metadata')} --spare")
    a.run(SHARE)
    a.run(MOVE)
    nodes = {name: [one["machine"] for one in row["members"]] for name, row in rows_of(a).items()}
    assert {name: sorted(own) for name, own in nodes.items()} == {"main": ["a", "b", "c"], "kv": ["a", "b", "d"]}
    a.refuses("shoal cluster cert revoke d", "shoal cluster remove d")
    d.refuses("shoal cluster leave", "still serves the cluster")
    for machine in ("c", "d"):
        a.run(f"shoal cluster remove {machine}")
    assert a.json(LIST)[1]["machines"] == ["a", "b"]
    eventually(lambda: "was revoked" in c.attempt("shoal status --filesystem kv").stderr, "kv refuses c")
    assert {target["node"] for row in rows_of(b).values() for target in row["targets"]} == {"a", "b"}
    a.run(f"{STATUS} --wait --timeout 2min")


def test_upgrade_is_finished_for_all_filesystems_or_none():
    with booted("a") as (a,):
        a.run("shoal cluster init --disk /srv/disk1 --replicas 1")
        a.run("shoal filesystem create kv --on a --share 25")
        a.install_release(next_release.install(a.shared))
        a.run("systemctl restart shoal-mds shoal-chunkserver")
        eventually(lambda: len(a.json("shoal cluster upgrade status")["obstacles"]) == 2, "only kv is old")
        a.refuses("shoal cluster upgrade finish", "of kv has version")
        assert a.json("shoal cluster upgrade status --filesystem main")["state"] == "ready"
        a.run("shoal cluster stop && shoal cluster start && shoal status --wait --timeout 2min")
        a.run("shoal cluster upgrade finish")
        for name in ("main", "kv"):
            assert a.json(f"shoal cluster upgrade status --filesystem {name}")["features"][-1]["is_on"]
