"""The commands of docs/operations/second_site.md run as printed, beside a job that rotates checkpoints in a scratch
directory, while the link is cut and the copier is killed. A server at the second site keeps loading them."""

import contextlib
import os
import random
import re
import shlex
import sys
import time
from pathlib import Path

import pytest

from harness.cluster import require_fuse
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import boot, eventually

PAGE = (Path(__file__).parents[2] / "docs/operations/second_site.md").read_text()
PROGRAM = Path(__file__).parents[1] / "harness/workloads/rotating_job.py"
RUN = "/mnt/shoal/runs/scratch/run"

pytestmark = pytest.mark.long


class Operator:
    """Types the lines of the page, one after the other."""

    def __init__(self, hosts):
        self.root = hosts.root
        self.machines = {one.name: one for one in boot(hosts, "east1", "west1", "relay")}
        self.lines = re.findall(r"^    (\w+)# (shoal .*)$", PAGE, re.MULTILINE)
        self.token = ""

    def next_line(self, words):
        name, line = self.lines.pop(0)
        assert words in line, line
        line = line.replace("--disk", "--replicas 1 --disk")  # each site has one server
        return self.machines[name], line.replace("TOKEN", self.token).replace("--every 1m", "--every 1s")

    def type(self, words):
        machine, line = self.next_line(words)
        said = machine.run(line)
        self.token = next(iter(re.findall(r"shoal1-\S+", said)), "")
        return said

    def start(self, machine, line, log):
        line = f"PATH={os.path.dirname(sys.executable)}:$PATH HOME=/srv exec {line}"
        return machine.host.start(machine.shell(line), self.root / log)

    def program(self, machine, what):
        return self.start(machine, shlex.join([sys.executable, str(PROGRAM), what, RUN]), f"{machine.name}-{what}.log")

    def log(self, name):
        return (self.root / name).read_text()


@pytest.fixture
def operator():
    require_hosts()
    require_fuse()
    with contextlib.closing(Hosts(3, disk_mib=1024)) as hosts:
        operator = Operator(hosts)
        for words in ("init", "init", "token", "join", "token", "join"):
            operator.type(words)
        for name in ("east", "west"):
            operator.machines[f"{name}1"].run(f"shoal mount -d {name}: /mnt/shoal")
        yield operator
        for log in sorted(hosts.root.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()[-3000:]}")


def step_at(machine):
    with contextlib.suppress(FileNotFoundError):
        return int(os.readlink(machine.path(f"{RUN}/latest")).removeprefix("step-"))
    return -1


def moment_at(machine):
    return max((one["moment_ns"] for one in machine.json("shoal mirror list")), default=0)


def wait_current(machine):
    now_ns = time.time_ns()
    eventually(lambda: moment_at(machine) > now_ns, f"{machine.name} has the present")


def files_at(machine):
    listing = "find . -printf '%p %M %U %G %T@ %l\\n'; find . -type f -exec sha256sum {} +"
    return sorted(machine.run(f"cd /mnt/shoal/runs && {listing}").splitlines())


def stop(process):
    assert process.poll() is None, "it has ended by itself"
    process.kill()
    process.wait()


@pytest.mark.parametrize(
    ("seed", "faults"), [(0, 2), *(pytest.param(seed, 12, marks=pytest.mark.release) for seed in (1, 2, 3))]
)
def test_second_site_always_has_a_whole_checkpoint_takes_over_and_goes_back(operator, seed, faults):
    chance, (east, west, relay) = (
        random.Random(f"{os.environ.get('SHOAL_TEST_SEED')}{seed}"),
        operator.machines.values(),
    )
    east.run(
        f"mkdir -p {RUN} && shoal scratch set /mnt/shoal/runs/scratch && head -c 9M /dev/urandom >/mnt/shoal/runs/data"
    )
    job = operator.program(east, "train")
    eventually(lambda: step_at(east) >= 0, "the job has saved")

    _, forth = operator.next_line("--every")
    copier = operator.start(relay, forth, "forth.log")
    eventually(lambda: moment_at(west), "the first pass has ended")
    assert "east:/runs" in operator.type("mirror list")
    server = operator.program(west, "serve")
    for line in (f"touch {RUN}/new", f"echo more >>{RUN}/log", f"rm -r {RUN}", "chmod 777 /mnt/shoal/runs"):
        assert "Read-only file system" in west.attempt(line).stderr, line
    for fault in range(faults):
        time.sleep(chance.uniform(0, 1.5))  # when a fault comes is part of the seed
        if fault % 3 != 2:
            relay.host.cut(chance.choice((east, east, west)).host)
            time.sleep(chance.uniform(0.2, 3))
        if fault % 3 != 0:
            stop(copier)
            copier = operator.start(relay, forth, "forth.log")
        relay.host.heal()
        if chance.random() < 0.5 or fault == faults - 1:
            saved = step_at(east)
            eventually(lambda saved=saved: step_at(west) > saved, "a later checkpoint has arrived")

    time.sleep(chance.uniform(0, 1.5))
    east.host.cut(west.host, relay.host)
    east.run("echo late >/mnt/shoal/runs/late")
    operator.type("take-over")
    stop(job)
    taken = step_at(west)
    job = operator.program(west, "train")
    eventually(lambda: step_at(west) > taken, "the job goes on at the second site")
    east.host.heal()
    eventually(lambda: copier.poll() == 3, "the old copier has given up")
    assert not west.path("/mnt/shoal/runs/late").exists()

    copier = operator.start(relay, operator.next_line("--every")[1], "back.log")
    stop(job)
    wait_current(east)
    assert files_at(east) == files_at(west)
    (snapshot,) = re.findall(r"stays in snapshot (\S+): added: late", operator.log("back.log"))
    assert east.path(f"/mnt/shoal/runs/.snapshots/{snapshot}/late").read_text() == "late\n"
    assert all(float(sent) < 9 for sent in re.findall(r"([\d.]+) MiB sent", operator.log("back.log")))

    operator.type("take-over")
    east.run("echo home >/mnt/shoal/runs/home")
    eventually(lambda: copier.poll() == 3, "the copier of the way back has given up")
    copier = operator.start(relay, operator.next_line("--every")[1], "forth.log")
    wait_current(west)
    assert files_at(east) == files_at(west)
    stop(copier)
    eventually(lambda: str(step_at(west)) in operator.log("west1-serve.log").split(), "the last checkpoint is loaded")
    stop(server)

    for words in ("take-over", "forget", "forget"):
        operator.type(words)
    assert not operator.lines
    left = [[one["name"] for one in site.json("shoal snapshot list")["snapshots"]] for site in (east, west)]
    assert left == [[snapshot], []]
    for site in (east, west):
        site.run("shoal fsck")


@pytest.mark.release
def test_mount_sees_a_checkpoint_of_many_files_change_at_one_instant(operator):
    east, west, relay = operator.machines.values()
    _, forth = operator.next_line("--every")
    names = [f"{RUN}/rank-{number % 3}/{number}" for number in range(600)]

    def load():
        versions = [int(west.path(name).read_text()) for name in names]
        assert versions == sorted(versions), "an old file was read after a new one"
        return versions[0]

    for version in range(3):
        for name in names:
            east.path(name).parent.mkdir(parents=True, exist_ok=True)
            east.path(name).write_text(str(version))
        copier = operator.start(relay, forth, "forth.log")
        eventually(lambda: moment_at(west), "the first pass has ended")
        eventually(lambda version=version: load() == version, f"version {version} has arrived")
        wait_current(west)
        stop(copier)
