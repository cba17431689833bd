"""Machines with two network ports, on links that are limited and cut. `python -m bench ports` measures the speeds."""

import contextlib
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from harness.cluster import require_fuse
from harness.machine.files import Files
from harness.machine.hosts import Hosts, require_hosts, run
from harness.machine.machines import KEYS, boot, eventually, wait_healthy
from harness.machine.switches import RAILS, Switches
from harness.workloads.workload import stored_bytes

pytestmark = pytest.mark.long
MIB = 1 << 20
MOUNT = "shoal mount -d shoal: /mnt/shoal"
DATA = random.Random(1).randbytes(12 * MIB)


@pytest.fixture
def make_site():
    require_hosts()
    require_fuse()
    with contextlib.ExitStack() as stack:

        def make(*names, one_subnet=False):
            hosts = stack.enter_context(contextlib.closing(Hosts(len(names), disk_mib=512)))
            switches, machines = Switches(hosts, one_subnet=one_subnet), boot(hosts, *names)
            stack.callback(lambda: print(*(machine.logs() for machine in machines), sep="\n"))
            for machine in machines:
                machine.run("mount -t tmpfs disk /srv/disk1")
            return switches, *machines

        yield make


def save(machine, name, data=DATA):
    with open(machine.path(f"/mnt/shoal/{name}"), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def ports_down(machine):
    return {row["address"] for row in machine.json("shoal status")["ports"] if row["state"] == "down"}


def uses_both(switches, machine, direction, work):
    before = switches.carried_bytes(machine.host, direction)
    work()
    after = switches.carried_bytes(machine.host, direction)
    return all(after[rail] - before[rail] > 2 * MIB for rail in RAILS)


class Job:
    """Each step saves a checkpoint on one mount, and loads it on another."""

    def __init__(self, writer, reader):
        self.steps = 0
        self.stop = threading.Event()
        self._writer, self._reader = writer, reader

    def run(self):
        while not self.stop.wait(0.3):
            data = DATA[self.steps :][:MIB]
            save(self._writer, "next", data)
            self._writer.path("/mnt/shoal/next").replace(self._writer.path("/mnt/shoal/latest"))
            assert self._reader.path("/mnt/shoal/latest").read_bytes() == data
            self.steps += 1


@pytest.mark.release
def test_job_goes_through_cuts_of_ports_and_of_a_switch(make_site):
    switches, a, b, gpu = make_site("a", "b", "gpu")  # a quorum needs both nodes, and a write both chunkservers
    join = a.run(f"shoal cluster init --disk /srv/disk1 {switches.options(a.host)}")
    b.run(f"{join} --disk /srv/disk1 {switches.options(b.host)}")
    wait_healthy(a)
    b.run(MOUNT)
    epochs = [target["epoch"] for target in a.json("shoal status")["targets"]]

    switches.forward(0, False)  # with the first address of every server, before the client knows any other
    gpu.run(a.run("shoal cluster token create client"))
    gpu.run(MOUNT)
    job = Job(gpu, b)
    with ThreadPoolExecutor() as threads, contextlib.ExitStack() as stack:
        stack.callback(job.stop.set)
        running = threads.submit(job.run)

        def go_on(*down):
            steps, wanted = job.steps, {switches.address(machine.host, rail) for machine, rail in down}
            eventually(lambda: job.steps > steps + 1 or (running.done() and running.result()), "the job goes on")
            eventually(lambda: ports_down(a) == wanted, f"the status names {wanted}")

        go_on((a, 0), (b, 0))
        sessions = {one["id"] for one in a.json("shoal status")["sessions"]}
        switches.forward(0, True)
        go_on()
        for machine, rail in ((a, 1), (gpu, 0)):  # each time the one that has all calls
            switches.plug(machine.host, rail, False)
            go_on((machine, rail))
            if machine is a:
                assert f"port {switches.address(a.host, 1)} of a is down: it has no link" in a.run("shoal status")
                marks = [line["mark"] for line in gpu.json("shoal doctor") if line["topic"] == "path"]
                assert sorted(marks) == ["ok"] * 6 + ["wrong"] * 2
            switches.plug(machine.host, rail, True)
            go_on()
    running.result()
    status = a.json("shoal status")
    assert [target["epoch"] for target in status["targets"]] == epochs
    assert {one["id"] for one in status["sessions"]} == sessions
    eventually(partial(uses_both, switches, gpu, "tx", partial(save, gpu, "large")), "both ports are used again")

    # The old address is gone, and once the node has stopped there is no quorum until it has moved.
    old, second, new = switches.address(b.host, 0), switches.address(b.host, 1), "10.213.80.77"
    run("ip", "-n", b.host.netns, "addr", "del", f"{old}/24", "dev", "port0")
    run("ip", "-n", b.host.netns, "addr", "add", f"{new}/24", "dev", "port0")
    config = b.path("/etc/shoalfs/shoal.toml")
    config.write_text(config.read_text().replace("[mds]\n", f'[mds]\nmetrics = "{old}:9740"\n'))
    assert b.run(f"shoal cluster address {new}") == new
    assert f'metrics = "{new}:9740"' in config.read_text()
    wait_healthy(a)
    status = a.json("shoal status")
    assert (f"tcp:{new}:7400", "b") in [(one["address"], one["machine"]) for one in status["members"]]
    assert f"tcp:{new}:7410" in [one["address"] for one in status["targets"]]
    assert {one["id"] for one in status["sessions"]} >= sessions
    assert second not in [one["address"] for one in status["ports"]]
    save(gpu, "moved")
    assert stored_bytes(b.path("/mnt/shoal/moved")) == DATA


@pytest.mark.release
def test_path_that_carries_no_data_is_left_and_named(make_site):
    switches, server, gpu = make_site("server", "gpu")
    for machine in (server, gpu):
        switches.use_jumbo_frames(machine.host)
    server.run(f"shoal cluster init --replicas 1 --disk /srv/disk1 {switches.options(server.host)}")
    gpu.run(server.run("shoal cluster token create client"))
    gpu.run(MOUNT)
    server.run(MOUNT)

    def read():
        save(server, "model")
        assert gpu.path("/mnt/shoal/model").read_bytes() == DATA

    def causes_after(work):
        work()
        return {row["cause"] for row in server.json("shoal status")["ports"] if row["state"] == "down"}

    write = partial(save, gpu, "large")
    for rail in RAILS:
        switches.limit(gpu.host, rail, 200)
    eventually(partial(uses_both, switches, server, "tx", read), "reads use both ports")
    switches.set_mtu(server.host, 1, 1500)
    eventually(lambda: causes_after(read) == {"drops-large-packets"}, "a reader leaves the path")
    wrong = [line for line in gpu.json("shoal doctor") if (line["topic"], line["mark"]) == ("path", "wrong")]
    assert ["drops large packets" in line["text"] for line in wrong] == [True] * 2
    switches.set_mtu(server.host, 1, 9000)
    eventually(partial(uses_both, switches, gpu, "tx", write), "the path is used again")
    switches.lose(server.host, 1, 8)
    eventually(lambda: causes_after(write) == {"loses-packets"}, "a writer leaves the path")
    assert stored_bytes(server.path("/mnt/shoal/large")) == DATA


@pytest.mark.release
def test_only_server_gets_a_port_in_its_subnet_and_moves(make_site):
    switches, server, gpu = make_site("server", "gpu", one_subnet=True)
    first, second = (switches.address(server.host, rail) for rail in RAILS)
    for rail in RAILS:
        switches.limit(gpu.host, rail, 200)
    server.refuses(f"shoal cluster init --address {first} --address {first}", "is given twice")
    server.refuses(f"shoal cluster init --address {first} --address 10.213.80.9", "give an address of this machine")
    server.run(f"shoal cluster init --replicas 1 --disk /srv/disk1 --address {first}")
    gpu.run(server.run("shoal cluster token create client"))
    gpu.run(MOUNT)
    files = Files()
    files.write(gpu)
    eventually(partial(uses_both, switches, gpu, "tx", partial(save, gpu, "large")), "the client uses both ports")

    gpu.refuses(f"shoal cluster address {first}", "runs no server")
    server.refuses(f"shoal cluster address {first} 10.213.80.9", "give an address of this machine")
    assert server.run(f"shoal cluster address {first} {second}").split() == [first, second]
    server.run(MOUNT)

    def read():
        save(server, "large")
        assert gpu.path("/mnt/shoal/large").read_bytes() == DATA

    eventually(partial(uses_both, switches, server, "tx", read), "the server uses both ports")
    switches.plug(server.host, 0, False)  # its routes still lead there
    read()
    files.write(gpu)
    switches.plug(server.host, 0, True)

    server.refuses(f"shoal cluster address {second} {first}", "keep that address first")
    server.run(f"shoal cluster address {second}")
    server.run("shoal cluster cert renew")
    files.write(gpu)
    files.verify(server)
    eventually(lambda: gpu.path(f"{KEYS}/nodes").read_text() == f"tcp:{second}:7400\n", "the client notes the move")
