"""Under a real systemd: the manual's loop reboots every server, and a job notices nothing but pauses."""

import re
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random

import pytest

from harness.machine.machines import eventually
from harness.machine.systemd import SystemdMachine, booted
from harness.workloads.workload import stored_bytes

pytestmark = pytest.mark.release

MANUAL = (Path(__file__).parents[2] / "docs/operations/cluster.md").read_text()
(LOOP,) = re.findall(r"^```sh\n(for server in .*?)```", MANUAL, re.MULTILINE | re.DOTALL)
FILE_BYTES = 30_000  # too large for the metadata
# The machines have no sshd: the shell hands each command to the test, and reads its exit code.
RELAY = 'ssh() { echo "$@"; read -r code; return "$code"; }; shoal() { ssh admin shoal "$@"; }\n'
# It syncs a new file and reads an earlier one in each step, until its input ends. It handles no error.
JOB = f"""
import os, random, select, sys
step = 0
while not select.select([sys.stdin], [], [], 0.1)[0]:
    with open(f"{{sys.argv[1]}}/{{step}}", "wb", buffering=0) as file:
        file.write(random.Random(step).randbytes({FILE_BYTES}))
        os.fsync(file.fileno())
    with open(f"{{sys.argv[1]}}/{{step // 2}}", "rb") as file:
        assert file.read() == random.Random(step // 2).randbytes({FILE_BYTES})
    step += 1
print(step)
"""


def run_loop(machines: Mapping[str, SystemdMachine], while_off: Callable[[SystemdMachine], None]) -> None:
    with subprocess.Popen(["sh", "-c", RELAY + LOOP], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as loop:
        try:
            for line in loop.stdout:
                name, command = line.strip().split(" ", 1)
                machine = machines[name]
                if command == "systemctl reboot":
                    machine.shut_down()
                    while_off(machine)
                    machine.power_on()
                    machine.wait_booted()
                else:
                    machine.run(command)
                print(0, file=loop.stdin, flush=True)
        finally:
            loop.kill()


def test_loop_of_the_manual_reboots_every_server_under_a_job():
    with booted("a", "b", "c", "d", "admin") as machines:
        a, b, c, d, admin = machines
        a.run("shoal cluster init --disk /srv/disk1")
        for machine, role in ((b, "metadata"), (c, "metadata"), (d, "storage")):
            machine.run(f"{a.run(f'shoal cluster token create {role}')} --disk /srv/disk1")
        admin.run(a.run("shoal cluster token create operator"))
        admin.run("shoal mount -d --mkdir shoal: /mnt/shoal")
        admin.run("shoal status --wait")
        folder, rebooted = admin.path("/mnt/shoal"), []

        with subprocess.Popen(
            [sys.executable, "-c", JOB, folder], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as job:

            def job_goes_on(machine: SystemdMachine) -> None:
                goal = folder / str(len(list(folder.iterdir())) + 3)
                eventually(lambda: goal.exists() or job.poll() is not None, f"the job works without {machine.name}")
                assert job.poll() is None
                rebooted.append(machine)

            try:
                run_loop({machine.name: machine for machine in machines}, job_goes_on)
                steps = int(job.communicate(timeout=90)[0])
            finally:
                job.kill()

        assert rebooted == [a, b, c, d]
        assert [(row["state"], row["back_by_ns"]) for row in admin.json("shoal status")["targets"]] == [
            ("up", None)
        ] * 4
        d.run("shoal mount -d --mkdir shoal: /mnt/shoal")
        for step in range(steps):
            assert stored_bytes(d.path(f"/mnt/shoal/{step}")) == Random(step).randbytes(FILE_BYTES)
        admin.run("shoal fsck --deep")
