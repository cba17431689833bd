"""The power fails at each step of setting a machine up. Afterwards the same command succeeds, and nothing has to be
removed or repaired by hand; if the command had succeeded, `shoal cluster start` is enough."""

import contextlib
import itertools
import json
import os

import pytest

from harness.faults.failing_power import FailingMachine
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def make_machine():
    require_hosts()
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(contextlib.closing(Hosts(2, disk_mib=16)))
        free = iter(hosts.hosts)

        def make(filesystem):
            host = next(free)
            machine = FailingMachine(host, hosts.root / str(host.number), filesystem)
            return stack.enter_context(contextlib.closing(machine))

        yield make


def options(machine, name):
    return "--name", name, "--address", machine.host.address, "--disk", machine.disk, "--data-dir", machine.disk / "mds"


def init(machine):
    machine.reinstall()
    return "cluster", "init", "--replicas", 1, *options(machine, "first")


def targets(machine):
    return json.loads(machine.run("target", "list", "-o", "json"))


def check_serves(machine, count):
    """No step has left a second target behind."""
    eventually(lambda: [row["state"] for row in targets(machine)] == ["up"] * count, f"{count} targets are up")


def cut_and_go_on(machine, step, command, start=("cluster", "start")):
    """Returns whether the command was cut short."""
    was_cut = machine.cut_during(step, *command)
    machine.run(*(command if was_cut else start))
    return was_cut


def during_init(make_machine, filesystem):
    machine = make_machine(filesystem)

    def attempt(step):
        command = init(machine)
        if was_cut := machine.cut_during(step, *command):
            if (machine.home / "conf/shoal.toml").exists():  # the servers' user could not create these
                assert {"mds", "shoal"} <= set(os.listdir(machine.disk))
            machine.run(*command)
        else:
            machine.run("cluster", "start")
        check_serves(machine, 1)
        return was_cut

    return attempt


def during_join(make_machine, filesystem):
    first, machine = make_machine(filesystem), make_machine(filesystem)

    def attempt(step):
        machine.reinstall()
        token = next(word for word in first.run(*init(first)).split() if word.startswith("shoal1-"))
        was_cut = cut_and_go_on(machine, step, ("cluster", "join", token, *options(machine, "second")))
        check_serves(machine, 2)
        return was_cut

    return attempt


def during_up(make_machine, filesystem):
    machine, command = make_machine(filesystem), ("up", "-d", "--no-mount", "--no-ui", "--nodes", 1)

    def attempt(step):
        machine.reinstall()
        was_cut = cut_and_go_on(machine, step, command, command)
        check_serves(machine, 1)
        return was_cut

    return attempt


def of_running_cluster(*command, before=()):
    def during(make_machine, filesystem):
        machine = make_machine(filesystem)
        machine.run(*init(machine))
        machine.run("pool", "create", "kept", "--replicas", 1)

        def attempt(step):
            if before:
                machine.run(*before)
            was_cut = machine.cut_during(step, *command)
            machine.run("cluster", "start")
            check_serves(machine, 1)
            assert "kept" in machine.run("pool", "list")
            return was_cut

        return attempt

    return during


SCENES = {
    "init": during_init,
    "join": during_join,
    "up": during_up,
    "start": of_running_cluster("cluster", "start", before=("cluster", "stop")),
    "renew": of_running_cluster("cluster", "cert", "renew"),
}


@pytest.mark.release
def test_machine_is_set_up_through_some_power_cuts(make_machine):
    attempt = during_init(make_machine, "xfs")
    assert [attempt(step) for step in (21, 35, 1001)] == [True, True, False]


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("filesystem", ["ext4", "xfs"])
@pytest.mark.parametrize("scene", SCENES)
def test_power_is_cut_at_each_step(make_machine, scene, filesystem):
    attempt = SCENES[scene](make_machine, filesystem)
    for step in itertools.count(1):
        print("step", step)
        if not attempt(step):
            break
    assert step > 2
