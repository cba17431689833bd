"""Kubernetes on one node: etcd, the API server, the controller manager, the scheduler, containerd and the kubelet.

The programs of Kubernetes come from conda-forge, once, into the checkout's .shoal/; the others from the distribution.
"""

import compileall
import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
import trustme
import yaml

from harness.cluster import require_fuse
from harness.kubernetes import images
from harness.kubernetes.node import ADDRESS, BRIDGE, LINKS, NAME, NETWORK, PROGRAMS, REPOSITORY, Node, own_cgroups
from harness.waits import wait_until
from shoalfs.version import __version__

IMAGE = f"localhost/shoalfs:{__version__}"
WAIT_S = 240

_RELEASE = "1.34"
_PREFIX = REPOSITORY / f".shoal/kubernetes-{_RELEASE}"
_SANDBOX = "localhost/sandbox:1"
_CNI = "/usr/lib/cni"
_TOOLS = ("containerd", "ctr", "runc", "tini", "ip", "unshare", "nsenter", f"{_CNI}/bridge")
_SNAPSHOTTER = "overlayfs" if images.IS_REAL else "native"  # which copies the image for each container
_KUBECONFIG = "/srv/.kube/config"

_CONTAINERD = f"""
version = 2
disabled_plugins = [
    "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.zfs",
    "io.containerd.snapshotter.v1.devmapper",
    "io.containerd.snapshotter.v1.{"native" if images.IS_REAL else "overlayfs"}",
]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{_SANDBOX}"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "{_CNI}"
containerd.snapshotter = "{_SNAPSHOTTER}"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "/etc/containerd/container.json"
"""
_POD_NETWORK = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "plugins": [{"type": "bridge", "bridge": BRIDGE, "ipam": {"type": "host-local", "subnet": NETWORK}}],
}
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "tlsCertFile": "/etc/kubernetes/server.pem",
    "tlsPrivateKeyFile": "/etc/kubernetes/server.pem",
    "cgroupDriver": "cgroupfs",
    "failCgroupV1": False,
    "failSwapOn": False,
    "protectKernelDefaults": True,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "resolvConf": "",
    "localStorageCapacityIsolation": False,
    "evictionHard": {"memory.available": "1Mi"},
    "imageGCHighThresholdPercent": 100,
    # Shorter pauses than the defaults of 10 s and more.
    "nodeStatusUpdateFrequency": "1s",
    "syncFrequency": "3s",
    "featureGates": {"KubeletCrashLoopBackOffMax": True},
    "crashLoopBackOff": {"maxContainerRestartPeriod": "1s"},
}
# As on GKE: pods of these classes need a ResourceQuota in their namespace.
_CRITICAL = {
    "scopeName": "PriorityClass",
    "operator": "In",
    "values": ["system-node-critical", "system-cluster-critical"],
}
_ADMISSION = {
    "apiVersion": "apiserver.config.k8s.io/v1",
    "kind": "AdmissionConfiguration",
    "plugins": [
        {
            "name": "ResourceQuota",
            "configuration": {
                "apiVersion": "apiserver.config.k8s.io/v1",
                "kind": "ResourceQuotaConfiguration",
                "limitedResources": [{"resource": "pods", "matchScopes": [_CRITICAL]}],
            },
        }
    ],
}


def _require() -> None:
    """Skip where it cannot run. In CI that fails, except without micromamba, which the project does not install."""
    require_fuse()
    if not _PREFIX.exists() and shutil.which("micromamba") is None:
        pytest.skip("NOT RUN: a real kubelet: micromamba is not installed, and Kubernetes comes from conda-forge")
    missing = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if missing:
        why = f"{', '.join(missing)}: not installed (containerd, runc, tini, iproute2, containernetworking-plugins)"
    elif os.geteuid() != 0:
        why = "root is needed for namespaces and cgroups"
    elif "memory" not in own_cgroups():
        why = "the test's node is made of cgroups of version 1, which this machine does not have"
    elif "bin" not in LINKS:
        why = "/bin is no link into /usr"
    else:
        return
    (pytest.fail if os.environ.get("CI") else pytest.skip)(f"NOT RUN: a real kubelet: {why}")


def _install() -> None:
    """The prefix appears when it is complete. Its programs do not depend on their path."""
    if _PREFIX.exists():
        return
    partial = _PREFIX.with_name(f"{_PREFIX.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    packages = [f"kubernetes-server={_RELEASE}", f"kubernetes-client={_RELEASE}", "etcd"]
    create = [
        "micromamba",
        "create",
        "--yes",
        "--quiet",
        "--prefix",
        partial,
        "--override-channels",
        "-c",
        "conda-forge",
    ]
    done = subprocess.run([*create, *packages], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    partial.rename(_PREFIX)


class Kubernetes:
    def __init__(self, node: Node) -> None:
        self.node = node

    def start(self) -> None:
        node = self.node
        self._write_credentials()
        self._start_api_server()
        self._start_containerd()
        wait_until(lambda: node.attempt("kubectl get --raw /readyz || ! sleep 0.5").returncode == 0, "the API", WAIT_S)
        common = (f"--kubeconfig={_KUBECONFIG}", "--leader-elect=false", "--secure-port=0")
        node.start("kube-controller-manager", *common, "--root-ca-file=/etc/kubernetes/ca.pem", "--kube-api-qps=500")
        node.start("kube-scheduler", *common)
        node.write("/etc/kubernetes/kubelet.json", json.dumps(_KUBELET))
        node.start("kubelet", "--config=/etc/kubernetes/kubelet.json", common[0], f"--node-ip={ADDRESS}")
        self.wait("create", f"node/{NAME}")

    def _write_credentials(self) -> None:
        authority, token = trustme.CA(), secrets.token_hex(16)
        certificate = authority.issue_cert(ADDRESS)
        self.node.write("/etc/kubernetes/ca.pem", authority.cert_pem.bytes().decode())
        self.node.write("/etc/kubernetes/server.pem", certificate.private_key_and_cert_chain_pem.bytes().decode())
        self.node.write("/etc/kubernetes/tokens.csv", f"{token},admin,admin,system:masters\n")
        server = {"server": f"https://{ADDRESS}:6443", "certificate-authority": "/etc/kubernetes/ca.pem"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.node.write(_KUBECONFIG, json.dumps(config))

    def _start_api_server(self) -> None:
        node, keys = self.node, "/etc/kubernetes/server.pem"
        node.run("mkdir /var/lib/etcd && mount -t tmpfs -o mode=700 etcd /var/lib/etcd")  # a busy disk would stall it
        node.start("etcd", "--data-dir=/var/lib/etcd")
        node.write("/etc/kubernetes/admission.json", json.dumps(_ADMISSION))
        node.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={ADDRESS}",
            "--service-cluster-ip-range=10.213.79.0/24",
            f"--tls-cert-file={keys}",
            f"--tls-private-key-file={keys}",
            f"--service-account-key-file={keys}",
            f"--service-account-signing-key-file={keys}",
            "--service-account-issuer=test",
            "--token-auth-file=/etc/kubernetes/tokens.csv",
            "--authorization-mode=RBAC",
            "--admission-control-config-file=/etc/kubernetes/admission.json",
            "--allow-privileged",
            "--kubelet-preferred-address-types=InternalIP",
        )

    def _start_containerd(self) -> None:
        node = self.node
        container = json.loads(node.run("ctr oci spec"))
        del container["process"]["rlimits"]
        container["mounts"] += [
            {"type": "bind", "source": path, "destination": path, "options": ["bind", "ro"]}
            for path in (() if images.IS_REAL else PROGRAMS)
        ]
        node.write("/etc/containerd/container.json", json.dumps(container))
        node.write("/etc/containerd/config.toml", _CONTAINERD)
        node.write("/etc/cni/net.d/pods.conflist", json.dumps(_POD_NETWORK))
        node.start("containerd")
        wait_until(node.path("/run/containerd/containerd.sock").exists, "containerd listens", WAIT_S)
        for image in (images.sandbox(_SANDBOX), images.driver(IMAGE)):
            node.path("/tmp/image.tar").write_bytes(image)
            options = f"--connect-timeout {WAIT_S}s -n k8s.io"
            node.run(f"ctr {options} images import --snapshotter {_SNAPSHOTTER} /tmp/image.tar")

    def apply(self, *objects: dict) -> None:
        self.node.run("kubectl apply --validate=false -f -", yaml.safe_dump_all(objects))

    def bind(self, volume: dict, claim: dict) -> None:
        """Call this before making the claim's pods. The scheduler can miss a binding that happens while it looks at a
        pod, and then leaves that pod pending for five minutes."""
        self.apply(volume)
        self.wait("jsonpath={.status.phase}=Available", f"pv/{volume['metadata']['name']}")
        self.apply(claim)
        self.wait("jsonpath={.status.phase}=Bound", "-n {namespace} pvc/{name}".format_map(claim["metadata"]))

    def get(self, what: str) -> dict:
        return json.loads(self.node.run(f"kubectl get {what} -o json"))

    def wait(self, condition: str, what: str) -> None:
        self.node.run(f"kubectl wait --timeout={WAIT_S}s --for='{condition}' {what}")

    def log(self, pod: dict) -> str:
        """Of all its containers so far."""
        files = self.node.root.glob(f"var/log/pods/*_{pod['metadata']['uid']}/*/*.log")
        return "".join(file.read_text() for file in sorted(files))


@contextmanager
def running() -> Iterator[Kubernetes]:
    """A failure in the block prints the events and the ends of all logs."""
    _require()
    _install()
    for folder in (REPOSITORY / "src/shoalfs").iterdir():  # the node cannot write bytecode, and starts many commands
        (compileall.compile_dir if folder.is_dir() else compileall.compile_file)(folder, quiet=1)
    with closing(Node(_PREFIX / "bin")) as node:
        node.boot()
        try:
            kubernetes = Kubernetes(node)
            kubernetes.start()
            yield kubernetes
        except BaseException:
            print(node.attempt("kubectl get -A pods,volumeattachments,events --request-timeout=20s").stdout)
            print(node.logs())
            raise
