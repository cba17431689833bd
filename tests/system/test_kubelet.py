"""docs/operations/kubernetes.md under a real kubelet, from the installation to the uninstallation.

It is one test, because each step needs the pods of the one before, and starting Kubernetes takes longer than any step.

Not shown here:
- The sidecars, whose images cannot be downloaded. They are taken out of the manifest, and the test makes their calls.
  So the provisioner, the attacher, the resizer and their RBAC rules are not used.
- The driver's image, except in `./check release`. Otherwise containers get this machine's /usr, Python and checkout.
- A second node, cgroups of version 2, SELinux.
"""

import fcntl
import json
import os
import signal
from pathlib import Path

import pytest
import yaml

from harness.kubernetes import sidecars
from harness.kubernetes.kubernetes import IMAGE, WAIT_S, Kubernetes, running
from harness.kubernetes.node import ADDRESS, NAME
from harness.waits import wait_until

pytestmark = pytest.mark.release

EXAMPLES = Path(__file__).parents[2] / "docs/kubernetes"
PAGE = (EXAMPLES.parent / "operations/kubernetes.md").read_text()
STATE = "/var/lib/csi.shoalfs/state"
# It ends at the first error, so a restart of its container shows one.
WRITER = """
umask 002
mkdir -p /data/logs
exec 3>>/data/logs/log
flock 3
while echo line >&3; do sleep 0.2; done
"""


def printed(line: str) -> str:
    assert line in PAGE
    return line


def pod_of(name: str, script: str, mounts: list[dict], *, user: int = 0, **more: object) -> dict:
    container = {"name": name, "image": IMAGE, "command": ["sh", "-ec", script], "volumeMounts": mounts}
    spec = {
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "securityContext": {"runAsUser": user, "runAsGroup": user, "fsGroup": 2000},
        "terminationGracePeriodSeconds": 1,
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec | more}


def restarts(pod: dict) -> int:
    return pod["status"]["containerStatuses"][0]["restartCount"]


class Steps:
    def __init__(self, kubernetes: Kubernetes) -> None:
        self.kubernetes, self.node = kubernetes, kubernetes.node

    def mounter(self) -> dict:
        (pod,) = self.kubernetes.get("-n shoalfs pods -l app.kubernetes.io/component=mounter")["items"]
        return pod

    def kill(self, *words: str, inner_pid: int = 1) -> None:
        """By default the first process of a container."""
        (pid,) = (pid for pid, inner in self.node.processes(*words).items() if inner == inner_pid)
        os.kill(pid, signal.SIGKILL)

    def assert_writes(self) -> None:
        def size() -> int:
            return self.log.stat().st_size if self.log.exists() else 0

        before = size()
        wait_until(lambda: size() > before + len("line\n"), "the pod writes", WAIT_S)

    def assert_undisturbed(self) -> None:
        self.assert_writes()
        with open(self.log) as log, pytest.raises(BlockingIOError):
            fcntl.flock(log, fcntl.LOCK_SH | fcntl.LOCK_NB)
        assert restarts(self.kubernetes.get("pod/writer")) == self.restarts

    def found_cluster(self) -> None:
        self.node.run(f"""
            mkdir /srv/disk1 /srv/disk2 /srv/keys /mnt/shoal
            shoal cluster init --address {ADDRESS} --disk /srv/disk1 --disk /srv/disk2 --replicas 1
            shoal mount -d shoal: /mnt/shoal
        """)
        token = self.node.run(printed("shoal cluster token create operator")).split()[-1]
        self.on_other_machine(printed("shoal cluster join TOKEN --name csi-controller").replace("TOKEN", token))
        self.manifest = sidecars.without_sidecars(list(yaml.safe_load_all(self.node.run("shoal csi manifest"))))

    def on_other_machine(self, line: str) -> None:
        self.node.run(
            f"unshare --mount sh -ec 'mount --bind /srv/keys /etc/shoalfs; mount -t tmpfs none /var/lib; {line}'"
        )

    def install(self) -> None:
        self.kubernetes.apply(*self.manifest)
        files = "--from-file=/etc/shoalfs/shoal.toml --from-file=/etc/shoalfs/shoal/"
        self.on_other_machine(printed(f"kubectl -n shoalfs create secret generic shoalfs-controller {files}"))

    def add_node(self) -> None:
        done = self.node.attempt(printed("shoal csi add-nodes"))
        assert (done.returncode, "1 of them now" in done.stderr) == (0, True), done.stderr
        assert json.loads(self.node.run("shoal client list -o json"))["clients"] == [
            {"name": f"csi-{NAME}", "grants": []}
        ]
        (driver, *_) = self.node.processes("--role=node")
        assert not Path(f"/proc/{driver}/root/etc/shoalfs").exists(), "the node's driver has no keys"

    def start_pods(self) -> None:
        """The first access mode is not the widest, and the users have only their fsGroup in common."""
        volume_id = sidecars.controller(self.kubernetes).create("data", mode="2770", gid="2000")
        self.files = self.node.path(f"/mnt/shoal{volume_id}")
        self.log, self.restarts = self.files / "logs/log", 0
        self.volume, claim, _ = yaml.safe_load_all((EXAMPLES / "dataset.yaml").read_text().replace("images", "data"))
        modes = {"accessModes": ["ReadOnlyMany", "ReadWriteMany"]}
        options = next(each["mountOptions"] for each in self.manifest if each["kind"] == "StorageClass")
        source = {"driver": sidecars.DRIVER, "volumeHandle": volume_id}
        self.volume["spec"] |= modes | {"csi": source, "mountOptions": options}
        claim["spec"] |= modes
        data = {"name": "data", "mountPath": "/data"}
        script = "until test -e /data/logs; do sleep 0.1; done; echo a >/data/logs/second; echo b >/part/file"
        part = {"name": "data", "mountPath": "/part", "subPath": "part"}
        reading = [{"name": "data", "persistentVolumeClaim": {"claimName": "data", "readOnly": True}}]
        refused = "touch /data/new 2>&1 | grep 'Read-only file system'"
        self.kubernetes.wait("create", "serviceaccount/default")
        self.kubernetes.bind(self.volume, claim)
        self.kubernetes.apply(
            pod_of("writer", WRITER, [data], user=1000),
            pod_of("second", script, [data, part], user=1001, restartPolicy="Never"),
            pod_of("reader", refused, [data], restartPolicy="Never", volumes=reading),
        )
        self.attachment = sidecars.attach(self.kubernetes, self.volume)
        self.kubernetes.wait("condition=Ready", "pod/writer")
        self.assert_writes()
        self.kubernetes.wait("jsonpath={.status.phase}=Succeeded", "pod/second pod/reader")
        assert [(self.files / name).read_text() for name in ("logs/second", "part/file")] == ["a\n", "b\n"]

    def add_node_again(self) -> None:
        done = self.node.attempt("shoal csi add-nodes")
        assert (done.returncode, "0 of them now" in done.stderr) == (0, True), done.stderr
        config = self.node.path("/var/lib/csi.shoalfs/keys/shoal.toml")
        hidden = config.rename(config.with_suffix(".hidden"))
        done = self.node.attempt("shoal csi add-nodes")
        hidden.rename(config)
        assert (done.returncode, f"shoal cluster remove csi-{NAME}" in done.stderr) == (1, True), done.stderr
        self.assert_undisturbed()

    def kill_driver_and_mount_process(self) -> None:
        self.kill("--role=node")
        for file in self.node.path(STATE).glob("run/*.holder"):
            if (status := json.loads(file.read_text()))["programs_go_on"]:  # not before Linux 6.9
                self.kill("mount", inner_pid=status["server"])
        self.assert_undisturbed()

    def kill_mounter(self) -> None:
        """The pod's container fails, and gets a new mount when the kubelet restarts it."""
        (first,) = self.node.processes("tini", "csi", "mounter").values()  # it shares the node's PID namespace
        self.kill("csi", "mounter", inner_pid=first)
        wait_until(lambda: restarts(self.kubernetes.get("pod/writer")) > 0, "the container has restarted", WAIT_S)
        self.assert_writes()
        self.kubernetes.wait("condition=Ready", "pod/writer")
        self.restarts = restarts(self.kubernetes.get("pod/writer"))

    def start_agent(self) -> None:
        host = [{"name": "host", "hostPath": {"path": "/var/lib"}}]
        mounts = [{"name": "host", "mountPath": "/host", "readOnly": True}]
        self.kubernetes.apply(pod_of("agent", "exec sleep 899", mounts, volumes=host))
        wait_until(lambda: bool(self.node.processes("sleep", "899")), "the agent runs", WAIT_S)
        (agent,) = self.node.processes("sleep", "899")
        assert "globalmount" in Path(f"/proc/{agent}/mountinfo").read_text(), "it has a copy of the mount"

    def refuse_to_uninstall(self) -> None:
        done = self.node.attempt("shoal csi uninstall")
        assert (done.returncode, "default/data" in done.stderr) == (2, True), done.stderr

    def delete_manifest_and_recover(self) -> None:
        """The old mounter goes on serving, and the new one waits for it."""
        old = self.mounter()
        self.node.run("kubectl delete --wait=false -f -", yaml.safe_dump_all(self.manifest))
        wait_until(lambda: "drain the node" in self.kubernetes.log(old), "the mounter says why it stays", WAIT_S)
        self.node.run(printed("kubectl -n shoalfs delete pods --all --force"))
        self.node.run(printed("kubectl annotate --overwrite namespace shoalfs retry=$(date +%s)") + " || true")
        self.kubernetes.wait("delete", "namespace/shoalfs")
        self.install()
        self.node.run("shoal csi add-nodes")
        new = self.mounter()
        wait_until(lambda: "an earlier mounter" in self.kubernetes.log(new), "the new mounter waits", WAIT_S)
        self.assert_undisturbed()

    def unstage_beside_agent(self) -> None:
        self.node.run("kubectl delete --wait=false pod/writer pod/second pod/reader")
        sidecars.detach(self.kubernetes, self.volume, self.attachment)
        assert self.node.processes("sleep", "899"), "the agent still runs"
        assert not list(self.node.path(STATE).glob("run/*")), "the mount has ended in order"
        assert set(self.log.read_text().splitlines()) == {"line"}

    def warm_up(self) -> None:
        """The example, on the new mounter."""
        volume, claim, job = yaml.safe_load_all((EXAMPLES / "warmup.yaml").read_text().replace("DRIVER_IMAGE", IMAGE))
        dataset = f"/mnt/shoal{volume['spec']['csi']['volumeHandle']}"
        self.node.run(f"""
            shoal target set 1 --media ssd
            shoal target set 2 --media hdd
            shoal pool set default --media ssd
            shoal pool create cold --replicas 1 --media hdd
            mkdir -p {dataset}
            head -c 1M /dev/urandom >{dataset}/shard
            shoal tier move {dataset} cold -r
        """)
        assert self.node.attempt(f"shoal warmup --check {dataset}").returncode == 1
        self.kubernetes.bind(volume, claim)
        self.kubernetes.apply(job)
        attachment = sidecars.attach(self.kubernetes, volume)
        self.kubernetes.wait("condition=complete", "-n shoalfs job/warmup")
        self.node.run(f"shoal warmup --check {dataset}")
        assert restarts(self.mounter()) == 0
        sidecars.detach(self.kubernetes, volume, attachment)

    def uninstall(self) -> None:
        self.node.run(printed("shoal csi uninstall"))
        left = self.node.run("kubectl get --ignore-not-found -o name -f -", yaml.safe_dump_all(self.manifest))
        assert left == ""
        assert not self.node.processes("csi")
        assert self.log.exists()


def test_pods_from_installation_to_uninstallation():
    with running() as kubernetes:
        steps = Steps(kubernetes)
        steps.found_cluster()
        steps.install()
        with sidecars.registrar(kubernetes):
            steps.add_node()
            steps.start_pods()
            steps.add_node_again()
            steps.kill_driver_and_mount_process()
            steps.kill_mounter()
            steps.start_agent()
            steps.refuse_to_uninstall()
            steps.delete_manifest_and_recover()
            steps.unstage_beside_agent()
            steps.warm_up()
            steps.uninstall()
