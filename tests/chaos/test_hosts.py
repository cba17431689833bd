"""Hosts of our own let go of what they had: the other tests here are worth nothing on a machine that runs out of it."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.daemons.parts import small_disk
from harness.machine.hosts import Host, Hosts, require_hosts, run
from harness.waits import wait_until


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    require_hosts()
    hosts = Hosts(2, disk_mib=32)
    try:
        yield hosts
    finally:
        hosts.close()


def sleeper(hosts: Hosts, host: Host) -> subprocess.Popen[bytes]:
    """A process that runs there, and that has no children."""
    process = host.start(["sleep", "300"], hosts.root / "sleep.log")
    wait_until(lambda: Path(f"/proc/{process.pid}/comm").read_text() == "sleep\n", "it runs")
    return process


def devices_under(directory: Path) -> list[str]:
    """The files there that are behind a loop device."""
    files = [
        Path(line.strip()) for line in run("losetup", "--list", "--noheadings", "-O", "BACK-FILE").stdout.splitlines()
    ]
    return [str(file) for file in files if file.is_relative_to(directory)]


def test_a_power_cut_gives_back_the_device_of_the_disk(hosts: Hosts):
    cut, other = hosts.hosts
    sleeper(hosts, other)
    assert len(devices_under(hosts.root)) == 3
    for _ in range(2):
        sleeper(hosts, cut)
        cut.isolate()
        cut.cut_power()
        # A process that a test beside this one starts on a host has all mounts of this machine, for a moment.
        wait_until(lambda: len(devices_under(hosts.root)) == 3, "the device is given back")


def test_a_host_does_not_hold_what_others_have_mounted(hosts: Hosts):
    with small_disk(16) as disk:
        process = sleeper(hosts, hosts.hosts[0])
        there = Path(f"/proc/{process.pid}/mountinfo").read_text()
        assert str(hosts.hosts[0].root) in there
        assert str(hosts.hosts[1].root) not in there
        assert str(disk) not in there
        directory = disk.parent
    wait_until(lambda: not devices_under(directory), "the device is given back")


def test_a_power_cut_ends_what_processes_have_started(hosts: Hosts):
    host = hosts.hosts[0]
    log = hosts.root / "children.log"
    host.start(["sh", "-c", "sleep 300 & sleep 300 & echo started; wait"], log)
    wait_until(lambda: "started" in log.read_text(), "it runs")
    assert len(run("ip", "netns", "pids", host.netns).stdout.split()) == 3
    host.isolate()
    host.cut_power()
    assert not run("ip", "netns", "pids", host.netns).stdout.split()
