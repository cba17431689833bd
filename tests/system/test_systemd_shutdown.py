"""Under a real systemd: reboots and unmounts under a writing job lose nothing, and a mount waits for its cluster."""

import os
import re
import sys
from pathlib import Path

import pytest

from harness.frozen import require_erofs
from harness.machine.machines import Machine, eventually, wait_healthy
from harness.machine.systemd import SystemdMachine, booted

MANUAL = (Path(__file__).parents[2] / "docs/operations/cluster.md").read_text()
(FSTAB,) = re.findall(r"^    train1# (echo .*/etc/fstab)$", MANUAL, re.MULTILINE)
GUIDE = (Path(__file__).parents[2] / "docs/guide/datasets.md").read_text()
(FROZEN_FSTAB,) = re.findall(r"^\| fstab \| `prod(:.*?)`", GUIDE, re.MULTILINE)
FILES, FILE_BYTES, LARGE_BYTES = 300, 12_000, 3_000_000

# It appends to a log, and writes a checkpoint when it is stopped. It closes its files, and syncs none.
JOB = f"""
import os, signal, socket, sys
folder = sys.argv[1]
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.mkdir(folder)
with open(f"{{folder}}/log", "a", buffering=1) as log:
    lines = 0
    if "NOTIFY_SOCKET" in os.environ:
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])
        while not signal.sigtimedwait([signal.SIGTERM], 0.05):
            lines += 1
            print("step", file=log)
    print(lines, file=log)
for number in range({FILES} + 1):
    with open(f"{{folder}}/{{number}}", "wb") as file:
        file.write(bytes([number % 256]) * ({FILE_BYTES} if number < {FILES} else {LARGE_BYTES}))
"""


@pytest.fixture(scope="module")
def machines():
    """A server, and a client with the documented line in fstab."""
    with booted("a", "train1") as (a, train1):
        (a.shared / "job.py").write_text(JOB)
        (a.shared / "job.py").chmod(0o644)
        a.run("shoal cluster init --disk /srv/disk1 --replicas 1")
        train1.run(a.run("shoal cluster token create client"))
        train1.run(f"mkdir /mnt/shoal && {FSTAB} && systemctl daemon-reload")
        yield a, train1


def job(machine: SystemdMachine, folder: str) -> str:
    return f"{sys.executable} -S {machine.shared}/job.py {folder}"


def start_job(machine: SystemdMachine, point: str, name: str) -> None:
    machine.run(f"systemd-run -p Type=notify -p 'RequiresMountsFor={point}' {job(machine, f'{point}/{name}')}")


def wait_mounted(machine: Machine, point: str) -> None:
    eventually(lambda: machine.attempt(f"findmnt {point}").returncode == 0, f"{point} is mounted")


def verify(machine: Machine, folder: str) -> None:
    *steps, count = machine.path(f"{folder}/log").read_text().split()
    assert steps == ["step"] * int(count)
    assert len(os.listdir(machine.path(folder))) == FILES + 2
    for number in range(FILES + 1):
        size_bytes = FILE_BYTES if number < FILES else LARGE_BYTES
        assert machine.path(f"{folder}/{number}").read_bytes() == bytes([number % 256]) * size_bytes


def assert_clean_shutdowns(machine: SystemdMachine) -> None:
    said = machine.journal() + machine.mount_logs()
    assert not re.findall(r".*(?:are lost|be lost|timed out|ordering cycle|Failed unmounting).*", said)


def test_reboot_of_a_client_keeps_what_jobs_write_while_they_stop(machines):
    """First with mounts that were made in the operator's session, then with those of the boot."""
    _, train1 = machines
    train1.run("mount -a")
    train1.run("shoal mount -d --mkdir -o holder shoal: /mnt/by-hand")
    train1.run("systemctl enable --now shoal-mount@mnt-unit")
    for point in ("shoal", "by-hand", "unit"):
        start_job(train1, f"/mnt/{point}", point)
    train1.reboot()

    start_job(train1, "/mnt/shoal", "booted")
    assert "network-online.target" in train1.run("systemctl show -p After mnt-shoal.mount")
    wait_mounted(train1, "/mnt/unit")
    train1.run("systemctl disable shoal-mount@mnt-unit")
    train1.reboot()

    wait_mounted(train1, "/mnt/shoal")
    for name in ("shoal", "by-hand", "unit", "booted"):
        verify(train1, f"/mnt/shoal/{name}")
    assert_clean_shutdowns(train1)


@pytest.mark.release
def test_server_stops_after_its_mount_and_clients_wait_for_it_at_boot(machines):
    a, train1 = machines
    a.run(f"mkdir /mnt/shoal && {FSTAB} && systemctl daemon-reload")
    start_job(a, "/mnt/shoal", "on-server")
    train1.run("systemctl start mnt-shoal.mount")
    a.shut_down()

    train1.reboot()  # with nothing to commit, it does not wait for the cluster
    eventually(lambda: "trying for 86400 s" in train1.mount_logs(), "the mount waits")
    assert train1.run("systemctl show --value -p TimeoutUSec mnt-shoal.mount") == "infinity"
    train1.run("systemctl stop mnt-shoal.mount")
    eventually(train1.is_idle, "the mount that waited has ended")
    train1.run("systemctl start --no-block mnt-shoal.mount")
    a.power_on()
    a.wait_booted()
    wait_mounted(train1, "/mnt/shoal")
    wait_healthy(a)
    verify(train1, "/mnt/shoal/on-server")
    assert_clean_shutdowns(a)
    assert_clean_shutdowns(train1)


@pytest.mark.in_ci("umount /mnt/shoal")
@pytest.mark.parametrize("command", ["umount /mnt/shoal", "shoal umount /mnt/shoal", "systemctl stop mnt-shoal.mount"])
def test_unmounting_returns_when_closed_files_are_committed(machines, command):
    _, train1 = machines
    folder = f"/mnt/shoal/before-{command.split()[0]}"
    train1.run("systemctl start mnt-shoal.mount")
    train1.run(f"{job(train1, folder)} && {command} && ip link set eth0 down")
    eventually(train1.is_idle, "the mount's process has ended")
    train1.run("ip link set eth0 up && systemctl start mnt-shoal.mount")
    verify(train1, folder)


def test_umount_of_a_mount_that_is_in_use_or_also_elsewhere(machines):
    _, train1 = machines
    train1.run("systemctl start mnt-shoal.mount")
    busy = train1.attempt("cd /mnt/shoal && umount /mnt/shoal")
    assert (busy.returncode, "busy: " in busy.stderr) == (32, True), busy
    train1.run("mkdir /mnt/bound && mount --bind /mnt/shoal /mnt/bound")
    done = train1.attempt("umount /mnt/shoal")
    assert (done.returncode, "still mounted elsewhere" in done.stderr) == (0, True), done
    train1.run("cd /mnt/bound && umount -l /mnt/bound && ls")
    eventually(train1.is_idle, "the mount's process has ended")


@pytest.mark.release
def test_version_in_fstab_is_there_from_boot_until_its_readers_stop(machines):
    require_erofs()
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (6, 12):
        pytest.skip("this kernel needs a loop device, and a guest has none")
    _, train1 = machines
    line = "shoal" + FROZEN_FSTAB.replace("_netdev", "_netdev,cache=/var/nvme,cache_size=1GiB")
    train1.run(f"umask 022 && {job(train1, '/srv/images')} && shoal dataset create images:v1 /srv/images")
    train1.run(f"echo {line} >>/etc/fstab && systemctl daemon-reload")
    at_stop = "-p RemainAfterExit=yes -p 'ExecStop=cp -r /data/images /srv/read-last'"
    train1.run(f"systemd-run -p RequiresMountsFor=/data/images {at_stop} true")
    train1.reboot()

    verify(train1, "/srv/read-last")
    train1.run("systemctl start remote-fs.target && mount -a")
    assert train1.run("findmnt -no FSTYPE /data/images") == "erofs"
    verify(train1, "/data/images")
    assert "network-online.target" in train1.run("systemctl show -p After data-images.mount")
    train1.run("systemctl stop data-images.mount mnt-shoal.mount")
    train1.run("sed -i /dataset=/d /etc/fstab && systemctl daemon-reload")
    eventually(train1.is_idle, "the mount's process and the cache server have ended")
    assert_clean_shutdowns(train1)


def test_root_keeps_no_files_where_the_servers_user_can_put_links(machines):
    a, _ = machines
    as_server = "setpriv --reuid shoalfs --regid shoalfs --clear-groups"
    a.run("shoal mount -d --mkdir shoal: /mnt/second")
    (log,) = a.root.glob("var/lib/shoalfs*/log/mount-second-*.log")
    a.run("shoal umount /mnt/second")
    a.run(f"{as_server} sh -c 'mkdir -p /var/lib/shoalfs/log && ln -sf /etc/of-root /var/lib/shoalfs/log/{log.name}'")
    a.run("shoal mount -d shoal: /mnt/second")
    a.run("shoal umount /mnt/second")
    assert not a.path("/etc/of-root").exists()
    assert a.run("find /var/lib/shoalfs-root ! -user root") == ""
