"""The pods of `shoal csi manifest` on machines of their own, with a cluster that has TLS. The test is the kubelet."""

import contextlib
import fcntl
import json
import os
import random
import signal
from pathlib import Path

import pytest
import yaml

from harness.cluster import COMMAND_S, require_fuse, wait_until
from harness.kubernetes.csi import BLOCK, SHARED, Socket, capability, refused
from harness.kubernetes.pods import KUBELET, Pod, start_kubelet
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import Machine, boot
from shoalfs.csi import messages as m

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).parents[2] / "docs/kubernetes"
READERS = capability(m.Mode.MULTI_NODE_READER_ONLY, "nolock")


def started(pod: Pod, socket: Socket) -> Socket:
    pod.start()
    wait_until(lambda: pod.process.poll() is not None or socket.answers(), "it answers", COMMAND_S)
    assert pod.process.poll() is None, pod.log.read_text()
    return socket


class Node:
    """A node of Kubernetes with the pods of the two DaemonSets."""

    def __init__(self, machine: Machine, workloads: dict) -> None:
        self.machine = machine
        self.mounter, self.driver = Pod(machine, workloads["mounter"]), Pod(machine, workloads["node"])
        self.start_mounter()
        self.csi = started(self.driver, Socket(machine.path(f"{KUBELET}/plugins/csi.shoalfs/csi.sock")))
        self.id = self.csi(m.NODE_INFO).node_id

    def start_mounter(self) -> None:
        started(self.mounter, Socket(self.machine.path(f"{self.mounter.volumes['state']}/mounter.sock")))

    def join(self, server: Machine) -> None:
        server.run(f"shoal client revoke csi-{self.machine.name}")
        token = server.run("shoal cluster token create client").split()[-1]
        done = self.mounter.execute("cluster", "join", "-", "--name", f"csi-{self.machine.name}", stdin=token)
        assert done.returncode == 0, done.stderr

    def staging(self, volume: str) -> str:
        path = f"{KUBELET}/plugins/staged/{os.path.basename(volume)}"
        with contextlib.suppress(FileExistsError):
            os.makedirs(self.machine.path(path))
        return path

    def publish(self, volume: str, pod: str, wanted=SHARED, readonly: bool = False) -> Path:
        """Returns where the host, and so the pod, has the volume."""
        self.machine.path(f"{KUBELET}/pods/{pod}").mkdir(parents=True, exist_ok=True)
        self.csi.publish(volume, self.staging(volume), f"{KUBELET}/pods/{pod}/mount", wanted, readonly)
        return self.machine.path(f"{KUBELET}/pods/{pod}/mount")

    def release(self, volume: str, *pods: str) -> None:
        for pod in pods:
            self.csi.unpublish(volume, f"{KUBELET}/pods/{pod}/mount")
        self.csi.unstage(volume, self.staging(volume))


class Kubernetes:
    """Set up as docs/operations/kubernetes.md says."""

    def __init__(self, hosts: Hosts) -> None:
        self.server, *machines = boot(hosts, "server", "one", "two")
        self.server.run("mkdir /srv/disk2")
        self.server.run("shoal cluster init --disk /srv/disk1 --disk /srv/disk2 --replicas 1")
        self.server.run("shoal mount -d shoal: /mnt/shoal")
        token = self.server.run("shoal cluster token create operator").split()[-1]
        first = machines[0]
        first.run(f"shoal cluster join {token} --name csi-controller")
        files = (first.path("/etc/shoalfs/shoal.toml"), *first.path("/etc/shoalfs/shoal").iterdir())
        self.secret = {file.name: file.read_bytes() for file in files}
        first.run("rm -r /etc/shoalfs")
        objects = list(yaml.safe_load_all(self.server.run("shoal csi manifest")))
        self.mount_options = next(each["mountOptions"] for each in objects if each["kind"] == "StorageClass")
        workloads = {each["metadata"]["name"]: each for each in objects if "template" in each.get("spec", {})}
        for machine in machines:
            start_kubelet(machine)
        pod = Pod(first, workloads["controller"], self.secret)
        self.controller = started(pod, Socket(first.path(f"{pod.volumes['socket']}/csi.sock")))
        self.nodes = [Node(machine, workloads) for machine in machines]
        with refused("FAILED_PRECONDITION", "has not joined"):
            self.nodes[0].csi.stage("/", self.nodes[0].staging("/early"))
        for node in self.nodes:
            node.join(self.server)

    def stage(self, node: Node, volume: str, wanted=SHARED, readonly: bool = False) -> None:
        attached = self.controller(m.ATTACH, volume, node.id, wanted, readonly)
        node.csi.stage(volume, node.staging(volume), wanted, attached.publish_context)

    def release(self, node: Node, volume: str, *pods: str) -> None:
        node.release(volume, *pods)
        self.controller(m.DETACH, volume, node.id)


@pytest.fixture(scope="module")
def kubernetes():
    require_hosts()
    require_fuse()
    with contextlib.closing(Hosts(3)) as hosts:
        try:
            yield Kubernetes(hosts)
        finally:
            for log in hosts.root.glob("host-*/pod-*.log"):
                print(f"--- {log}\n{log.read_text()[-3000:]}")


def test_pods_notice_nothing_when_the_driver_is_killed_or_the_mounter_is_deleted(kubernetes):
    one, two = kubernetes.nodes
    volume = kubernetes.controller.create("shared")
    for node in (one, two):
        kubernetes.stage(node, volume)
    here, there = one.publish(volume, "a"), two.publish(volume, "b", readonly=True)
    assert os.statvfs(there).f_flag & os.ST_RDONLY, "on the host, and not only in the driver's container"
    with open(here / "log", "w", buffering=1) as log:
        fcntl.flock(log, fcntl.LOCK_EX)
        log.write("before\n")
        one.driver.kill()
        log.write("without a driver\n")
        started(one.driver, one.csi)
        one.mounter.signal(signal.SIGTERM)
        wait_until(lambda: "drain the node" in one.mounter.log.read_text(), "the mounter says why it stays")
        log.write("after\n")
        with open(there / "log") as other, pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_SH | fcntl.LOCK_NB)
    assert (one.publish(volume, "c") / "log").read_text() == "before\nwithout a driver\nafter\n"
    assert one.mounter.process.poll() is None
    kubernetes.release(one, volume, "a", "c")
    assert one.mounter.process.wait(COMMAND_S) == 0
    one.start_mounter()
    assert (there / "log").read_text() == "before\nwithout a driver\nafter\n"
    kubernetes.release(two, volume, "b")


def test_pods_go_on_when_the_process_of_their_mount_is_killed(kubernetes):
    node, volume = kubernetes.nodes[0], kubernetes.controller.create("held")
    kubernetes.stage(node, volume, capability(m.Mode.MULTI_NODE_MULTI_WRITER, *kubernetes.mount_options))
    if "FUSE_NOTIFY_RESEND" in node.mounter.log.read_text():
        kubernetes.release(node, volume)
        pytest.skip("this kernel is too old for a holder")

    def server_after(takeovers: int) -> int:
        def told() -> list[int]:
            files = node.machine.path(node.mounter.volumes["state"]).glob("run/mount-held-*.holder")
            statuses = [json.loads(file.read_text()) for file in files]
            return [each["server"] for each in statuses if each["serving"] and each["takeovers"] == takeovers]

        wait_until(lambda: bool(told()), f"it serves after {takeovers} takeovers")
        return told()[0]

    data = random.Random(21).randbytes(6 << 20)
    with open(node.publish(volume, "writer") / "file", "w+b", buffering=0) as file:
        for takeovers in range(2):
            file.write(data)
            node.mounter.kill_inside(server_after(takeovers))
            file.write(data)
            os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), len(data), len(data)) == data
    assert server_after(2)
    assert kubernetes.server.path(f"/mnt/shoal{volume}/file").read_bytes() == 4 * data
    kubernetes.release(node, volume, "writer")


def test_after_the_mounter_is_killed_the_volume_is_abnormal_and_a_new_pod_works(kubernetes):
    node, volume = kubernetes.nodes[1], kubernetes.controller.create("orphaned")
    kubernetes.stage(node, volume)
    with open(node.publish(volume, "old") / "file", "w") as file:
        print("synced", file=file, flush=True)
        os.fsync(file.fileno())
    node.mounter.kill()
    assert node.csi(m.STATS, volume, f"{KUBELET}/pods/old/mount").volume_condition.abnormal
    with refused("UNAVAILABLE", "the mounter of this node"):
        node.publish(volume, "new")
    node.start_mounter()
    assert (node.publish(volume, "new") / "file").read_text() == "synced\n"
    kubernetes.release(node, volume, "old", "new")


def test_a_node_reaches_only_the_volumes_that_are_attached_to_it(kubernetes):
    controller, (one, two) = kubernetes.controller, kubernetes.nodes
    mine, other = controller.create("mine"), controller.create("other")

    def assert_closed(node: Node, *paths: str) -> None:
        for path in paths:
            with refused("PERMISSION_DENIED"):
                node.csi.stage(path, node.staging("/closed"))

    assert_closed(one, mine, "/")
    kubernetes.stage(one, mine)
    kubernetes.stage(two, mine, readonly=True)
    (one.publish(mine, "writer") / "file").write_text("mine")
    assert (two.publish(mine, "reader") / "file").read_text() == "mine"
    assert os.statvfs(two.publish(mine, "reader")).f_flag & os.ST_RDONLY
    assert_closed(one, other)
    by_hand = one.mounter.execute("mount", "-d", "--mkdir", f"shoal:{other}", "/mnt/other")
    assert by_hand.returncode != 0
    assert "no grant" in by_hand.stderr
    assert os.listdir(f"/proc/{one.driver.first_process()}/root/etc/shoalfs") == [], "the driver has no keys"
    kubernetes.release(one, mine, "writer")
    assert_closed(one, mine)
    assert (two.publish(mine, "reader") / "file").read_text() == "mine"
    kubernetes.release(two, mine, "reader")


def test_attaching_keeps_to_the_specification(kubernetes):
    csi, (one, two) = kubernetes.controller, (node.id for node in kubernetes.nodes)
    assert {2, 8} <= {feature.rpc.value for feature in csi(m.CONTROLLER_FEATURES).capabilities}
    volume, alone = csi.create("attached"), capability(m.Mode.SINGLE_NODE_MULTI_WRITER)
    for code, fields in [
        ("INVALID_ARGUMENT", ("", one, SHARED)),
        ("INVALID_ARGUMENT", (volume, "", SHARED)),
        ("INVALID_ARGUMENT", (volume, one)),
        ("INVALID_ARGUMENT", (volume, one, BLOCK)),
        ("NOT_FOUND", ("/nowhere", one, SHARED)),
        ("NOT_FOUND", (volume, "unknown", SHARED)),
        ("NOT_FOUND", (volume, "server", SHARED)),
    ]:
        with refused(code):
            csi(m.ATTACH, *fields)
    with refused("INVALID_ARGUMENT"):
        csi(m.DETACH, "", one)
    assert csi(m.ATTACH, volume, one, alone) == csi(m.ATTACH, volume, one, alone)
    with refused("ALREADY_EXISTS"):
        csi(m.ATTACH, volume, one, alone, True)
    for mode in (m.Mode.SINGLE_NODE_MULTI_WRITER, m.Mode.MULTI_NODE_SINGLE_WRITER):
        with refused("FAILED_PRECONDITION", one):
            csi(m.ATTACH, volume, two, capability(mode))
    csi(m.ATTACH, volume, two, capability(m.Mode.MULTI_NODE_SINGLE_WRITER), True)
    for fields in ((volume, one), (volume, one), (volume, "unknown" * 30), ("/nowhere", one), ("no path", one)):
        csi(m.DETACH, *fields)
    with refused("FAILED_PRECONDITION", two):
        csi(m.DELETE, volume)
    csi(m.ATTACH, volume, one, SHARED)
    csi(m.DETACH, volume)
    server = kubernetes.server
    server.run("shoal trash retention 1d")
    ino = server.run(f"cd /mnt/shoal{volume} && mkdir a && echo weights >a/file && stat -c %i .")
    csi(m.DELETE, volume)
    wait_until(lambda: not os.listdir(server.path("/mnt/shoal/kubernetes/.deleted")), "it is removed")
    server.run(f"shoal trash restore /kubernetes/.deleted/attached.{ino} --to /rescued")
    assert server.run("cat /mnt/shoal/rescued/a/file") == "weights", "also a volume that was granted comes back"


def test_the_example_warms_a_dataset_up(kubernetes):
    server, node = kubernetes.server, kubernetes.nodes[0]
    persistent, _, job = yaml.safe_load_all((EXAMPLES / "warmup.yaml").read_text())
    volume = persistent["spec"]["csi"]["volumeHandle"]
    server.run("shoal target set 1 --media ssd")
    server.run("shoal target set 2 --media hdd")
    server.run("shoal pool set default --media ssd")
    server.run("shoal pool create cold --replicas 1 --media hdd")
    server.run(f"mkdir -p /mnt/shoal{volume} && head -c 1M /dev/urandom >/mnt/shoal{volume}/shard")
    server.run(f"shoal tier move /mnt/shoal{volume} cold -r")
    assert server.attempt(f"shoal warmup --check /mnt/shoal{volume}").returncode == 1
    kubernetes.stage(node, volume, READERS)
    node.publish(volume, "job", READERS)
    pod = Pod(node.machine, job, kubernetes.secret, {"warmup": f"{KUBELET}/pods/job/mount"})
    pod.start()
    assert pod.process.wait(COMMAND_S) == 0, pod.log.read_text()
    server.run(f"shoal warmup --check /mnt/shoal{volume}")
    kubernetes.release(node, volume, "job")
