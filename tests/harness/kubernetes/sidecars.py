"""What the sidecars of the manifest do, as calls of a test. Their images are in no package."""

import hashlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Annotated

import grpc

from harness.kubernetes.csi import Socket, capability
from harness.kubernetes.kubernetes import IMAGE, WAIT_S, Kubernetes
from harness.kubernetes.node import NAME
from harness.waits import wait_until
from shoalfs.csi import encoding
from shoalfs.csi import messages as m

DRIVER = "csi.shoalfs"
NODE_SOCKET = f"/var/lib/kubelet/plugins/{DRIVER}/csi.sock"


class Registration(m.Message, frozen=True):
    """PluginInfo of the kubelet's pluginregistration protocol."""

    type: Annotated[str, 1] = "CSIPlugin"
    name: Annotated[str, 2] = DRIVER
    endpoint: Annotated[str, 3] = NODE_SOCKET
    supported_versions: Annotated[tuple[str, ...], 4] = ("1.0.0",)


def without_sidecars(objects: list[dict]) -> list[dict]:
    for pod in (each["spec"]["template"]["spec"] for each in objects if "template" in each.get("spec", {})):
        pod["containers"] = [container for container in pod["containers"] if container["image"] == IMAGE]
    return objects


@contextmanager
def registrar(kubernetes: Kubernetes) -> Iterator[None]:
    """Announces the node's driver to the kubelet, once it answers."""
    wait_until(Socket(kubernetes.node.path(NODE_SOCKET)).answers, "the node's driver answers", WAIT_S)
    answers = {"GetInfo": encoding.encode(Registration()), "NotifyRegistrationStatus": b""}
    handlers = {name: grpc.unary_unary_rpc_method_handler(lambda *_, data=data: data) for name, data in answers.items()}
    with ThreadPoolExecutor(2) as threads:
        server = grpc.server(
            threads, [grpc.method_handlers_generic_handler("pluginregistration.Registration", handlers)]
        )
        server.add_insecure_port(f"unix://{kubernetes.node.root}/var/lib/kubelet/plugins_registry/{DRIVER}.sock")
        server.start()
        try:
            kubernetes.wait(f"jsonpath={{.spec.drivers[0].name}}={DRIVER}", f"csinode/{NAME}")
            yield
        finally:
            server.stop(None).wait()


def controller(kubernetes: Kubernetes) -> Socket:
    """The socket that the controller's pod shares with its sidecars, once it answers."""
    pods = kubernetes.node.path("/var/lib/kubelet/pods")

    def answering() -> Socket | None:
        for path in pods.glob("*/volumes/kubernetes.io~empty-dir/socket"):
            link.unlink(missing_ok=True)
            link.symlink_to(path)
            if (socket := Socket(link / "csi.sock")).answers():
                return socket
        return None

    link = kubernetes.node.root / "controller"  # the path itself is too long for a socket
    wait_until(lambda: answering() is not None, "the controller answers", WAIT_S)
    return Socket(link / "csi.sock")


def attach(kubernetes: Kubernetes, volume: dict) -> str:
    """Waits until Kubernetes wants this PersistentVolume attached, and attaches it. Returns the VolumeAttachment."""
    spec = volume["spec"]
    digest = hashlib.sha256(f"{spec['csi']['volumeHandle']}{DRIVER}{NAME}".encode()).hexdigest()
    attachment = f"volumeattachment/csi-{digest}"
    kubernetes.wait("create", attachment)
    is_for_writers = "ReadWriteMany" in spec["accessModes"]  # as the attacher: wherever it is in the list
    wanted = capability(m.Mode.MULTI_NODE_MULTI_WRITER if is_for_writers else m.Mode.MULTI_NODE_READER_ONLY)
    node_id = kubernetes.get(f"csinode/{NAME}")["spec"]["drivers"][0]["nodeID"]
    read_only = spec["csi"].get("readOnly", False)
    attached = controller(kubernetes)(m.ATTACH, spec["csi"]["volumeHandle"], node_id, wanted, read_only)
    status = json.dumps({"status": {"attached": True, "attachmentMetadata": attached.publish_context}})
    kubernetes.node.run(f"kubectl patch {attachment} --subresource=status --type=merge --patch='{status}'")
    return attachment


def detach(kubernetes: Kubernetes, volume: dict, attachment: str) -> None:
    """Waits until Kubernetes has deleted the attachment, which it does after the kubelet has unstaged the volume."""
    kubernetes.wait("delete", attachment)
    controller(kubernetes)(m.DETACH, volume["spec"]["csi"]["volumeHandle"], f"csi-{NAME}")
