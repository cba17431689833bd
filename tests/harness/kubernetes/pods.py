"""Runs the containers of a pod's specification on a machine, as a kubelet would, but without an image.

A container has the machine's programs, its own process ids and mounts, and of /var/lib, /run and /etc/shoalfs only what
its specification mounts there. When its first process ends, the kernel kills all others, as the end of a cgroup does.
"""

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

from harness.cluster import COMMAND_S, wait_until
from harness.machine.machines import Machine
from shoalfs.host import processes

KUBELET = "/var/lib/kubelet"
_OF_MACHINES = (("mount", "mnt"), ("net", "net"), ("uts", "uts"))
_SHOAL = (sys.executable, "-P", "-m", "shoalfs")


def start_kubelet(machine: Machine) -> None:
    machine.run(
        f"mkdir -p {KUBELET}/plugins_registry /etc/shoalfs && "
        f"mount --bind {KUBELET} {KUBELET} && mount --make-shared {KUBELET}"
    )


class Pod:
    """``secret``: the files of the Secret that it mounts. ``claims``: for each, the path at which it is published."""

    def __init__(self, machine: Machine, workload: dict, secret: dict | None = None, claims: dict | None = None):
        self._machine = machine
        self._namespaces = machine.path("/").with_name("ns")
        self._name = workload["metadata"]["name"]
        self._spec = workload["spec"]["template"]["spec"]
        self.log = machine.host.root / f"pod-{self._name}.log"
        self.volumes = {each["name"]: self._volume(each, secret or {}, claims or {}) for each in self._spec["volumes"]}
        self.process: subprocess.Popen[bytes] | None = None
        for container in self._spec.get("initContainers", ()):
            assert self._start(container).wait(COMMAND_S) == 0, self.log.read_text()

    def _volume(self, volume: dict, secret: dict[str, bytes], claims: dict[str, str]) -> str:
        if "persistentVolumeClaim" in volume:
            return claims[volume["persistentVolumeClaim"]["claimName"]]
        path = volume.get("hostPath", {}).get("path", f"{KUBELET}/pods/{self._name}/{volume['name']}")
        if volume.get("hostPath", {}).get("type") != "Directory":
            self._machine.path(path).mkdir(parents=True, exist_ok=True)
        if "secret" in volume:
            for item in volume["secret"].get("items") or [{"key": key, "path": key} for key in secret]:
                file = self._machine.path(f"{path}/{item['path']}")
                file.parent.mkdir(exist_ok=True)
                file.write_bytes(secret[item["key"]])
                file.chmod(volume["secret"]["defaultMode"])
        return path

    def start(self) -> None:
        """Its first container; the others are sidecars, which the test plays itself."""
        self.process = self._start(self._spec["containers"][0])

    def _start(self, container: dict) -> subprocess.Popen[bytes]:
        variables = {each["name"]: each.get("value", self._machine.name) for each in container.get("env", ())}
        command = [*container.get("command", _SHOAL), *container["args"]]
        for name, value in variables.items():
            command = [word.replace(f"$({name})", value) for word in command]
        before, after = [], []
        for number, mount in enumerate(container["volumeMounts"]):
            kept, place = f"/mnt/{number}", mount["mountPath"]
            before += [f"mkdir {kept}", f"mount --rbind {self.volumes[mount['name']]} {kept}"]
            if mount.get("mountPropagation") != "Bidirectional":
                before.append(f"mount --make-rprivate {kept}")
            after += [f"mkdir -p {place}", f"mount --rbind {kept} {place}"]
            after += [f"mount --make-rprivate {kept}", f"umount -l {kept}"]
            after += [f"mount -o remount,bind,ro {place}"] if mount.get("readOnly") else []
        hide = ["mount --make-rprivate /var/lib", "umount -l /var/lib"]
        hide += [f"mount -t tmpfs empty {path}" for path in ("/var/lib", "/run", "/etc/shoalfs")]
        script = ["mount -t proc proc /proc", "mount -t tmpfs empty /mnt", *before, *hide, *after]
        enter = ["nsenter", *(f"--{kind}={self._namespaces}/{name}" for kind, name in _OF_MACHINES)]
        unshare = ["unshare", "--mount", "--propagation=unchanged", "--pid", "--kill-child", "sh", "-ec"]
        with open(self.log, "ab") as log:
            process = subprocess.Popen(
                [*enter, *unshare, "\n".join([*script, f"exec {shlex.join(command)}"])],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={"PATH": os.environ["PATH"], **variables},
            )
        self._machine.host.processes.append(process)
        return process

    def first_process(self) -> int:
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        wait_until(lambda: bool(children.read_text()), "the container has started")
        return int(children.read_text())

    def signal(self, number: int) -> None:
        os.kill(self.first_process(), number)

    def kill(self) -> None:
        first = processes.identity(self.first_process())
        self.signal(signal.SIGKILL)
        assert processes.wait_end(first, COMMAND_S)
        self.process.wait(COMMAND_S)

    def kill_inside(self, pid: int) -> None:
        """A process of the container, by the id that it has there."""
        enter = ["nsenter", f"--target={self.first_process()}", "--pid"]
        subprocess.run([*enter, "sh", "-c", f"kill -KILL {pid}"], check=True)

    def execute(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """`shoal` in the container, as by `kubectl exec`."""
        enter = ["nsenter", f"--target={self.first_process()}", "--mount", "--net", "--uts", "--pid"]
        return subprocess.run(
            [*enter, *_SHOAL, *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            env={"PATH": os.environ["PATH"]},
            timeout=COMMAND_S,
        )
