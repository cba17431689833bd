"""`shoal csi`: the driver, the mounter of a node, and the commands that install and uninstall both in Kubernetes."""

import enum
import importlib.util
import os
import re
import socket
import sys
from functools import partial
from importlib import resources
from string import Template
from typing import Annotated, Final

import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.options import ClusterOptions, FileOptions, seconds_option
from shoalfs.csi import volume_ids
from shoalfs.host.state_dir import StateDir
from shoalfs.process import daemon
from shoalfs.process.config import UNIX_PATH_BYTES_MAX
from shoalfs.version import __version__

NAME: Final = "csi.shoalfs"
ROOT: Final = "/kubernetes"
_EXTRA: Final = {"grpc": "grpcio", "google": "protobuf", "google.protobuf": "protobuf"}  # what only [csi] installs
_NODE_ID_BYTES_MAX: Final = 256
_LABEL: Final = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"

app = typer.Typer(help="Run and install the CSI driver, which provides volumes to Kubernetes.", rich_markup_mode=None)

NameOption = Annotated[
    str, typer.Option(metavar="NAME", help="Name of the driver. Each shoalfs cluster needs its own.")
]
ClassOption = Annotated[str, typer.Option(metavar="NAME", help="The name of the StorageClass.")]
RootOption = Annotated[
    str, typer.Option(metavar="PATH", help="Directory of the filesystem in which volumes are created.")
]


class Role(enum.StrEnum):
    ALL = "all"
    CONTROLLER = "controller"
    NODE = "node"


@app.command()
def serve(
    context: typer.Context,
    cluster: ClusterOptions,
    endpoint: Annotated[
        str, typer.Option(envvar="CSI_ENDPOINT", metavar="unix:///PATH", help="Socket on which the driver listens.")
    ],
    role: Annotated[Role, typer.Option(metavar="all|controller|node", help="CSI services to provide.")] = Role.ALL,
    node_id: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Name under which this node joined the cluster; default: the host name."),
    ] = None,
    mounter: Annotated[
        str | None,
        typer.Option(
            metavar="unix:///PATH", help="Socket of `shoal csi mounter`; default: the driver starts mounts itself."
        ),
    ] = None,
    root: RootOption = ROOT,
    name: NameOption = NAME,
) -> None:
    """Serve the Container Storage Interface, until interrupted. Volumes stay mounted when the driver exits."""
    path, mounter = _socket("--endpoint", endpoint), mounter and _socket("--mounter", mounter)
    _check_driver(name, root)
    node_id = socket.gethostname() if node_id is None else node_id
    if not (node_id.isprintable() and 0 < len(node_id.encode()) <= _NODE_ID_BYTES_MAX):
        raise UserError(f"--node-id: expected a name of 1 to {_NODE_ID_BYTES_MAX} bytes")
    _check_can_run("serve")
    from shoalfs.csi import service
    from shoalfs.csi.cluster import Cluster
    from shoalfs.csi.controller import Controller
    from shoalfs.csi.filesystems import Controllers
    from shoalfs.mds.client.machine_upkeep import with_upkeep

    where = Cluster(cluster)
    machine = None if role is Role.NODE and mounter else where.reach().machine
    own_node = node_id if role is Role.ALL and not mounter else None
    gives_grants = machine is not None

    def controller_of(one: Cluster, filesystem: str) -> Controller:
        return Controller(one, root, gives_grants=gives_grants, own_node=own_node, filesystem=filesystem)

    controller = None if role is Role.NODE else Controllers(where, controller_of)
    node = None if role is Role.CONTROLLER else service.node_of(node_id, where, mounter or None)
    daemon.run(with_upkeep(partial(service.run_driver, path, name, controller, node), machine), context.obj)


@app.command("mounter")
def run_mounter(
    context: typer.Context,
    cluster: ClusterOptions,
    endpoint: Annotated[str, typer.Argument(metavar="unix:///PATH", help="Socket on which the mounter listens.")],
) -> None:
    """Run a node's mounts for the driver, outside of the driver's container. When interrupted, it keeps serving until
    the last volume is unstaged. If another mounter has the socket, it waits for that one to exit."""
    path = _socket("endpoint", endpoint)
    _check_can_run("mounter")
    from shoalfs.csi import service
    from shoalfs.csi.cluster import Cluster

    daemon.run(partial(service.run_mounter, path, Cluster(cluster)), context.obj)


@app.command()
def manifest(
    image: Annotated[
        str, typer.Option(metavar="IMAGE", help="The container image of shoalfs.")
    ] = f"localhost/shoalfs:{__version__}",
    namespace: Annotated[
        str, typer.Option(metavar="NAME", help="Namespace for the driver alone. The manifest creates it.")
    ] = "shoalfs",
    storage_class: ClassOption = "shoalfs",
    keys: Annotated[
        str,
        typer.Option(
            "--secret",
            metavar="NAME",
            help="Name of the Secret with the controller's keys. The manifest does not create it.",
        ),
    ] = "shoalfs-controller",
    kubelet_dir: Annotated[str, typer.Option(metavar="DIR", help="The kubelet's directory.")] = "/var/lib/kubelet",
    snapshots: Annotated[
        bool, typer.Option("--snapshots", help="Serve VolumeSnapshots. Kubernetes must have their definitions.")
    ] = False,
    root: RootOption = ROOT,
    name: NameOption = NAME,
) -> None:
    """Print the objects that install the driver, for `kubectl apply -f -`."""
    _check_driver(name, root)
    _check("--image", image, r"\w[\w.:/@-]{0,500}", "a name such as HOST/shoalfs:1.0")
    _check("--kubelet-dir", kubelet_dir, r"(/[\w.-]+)+", "an absolute path of letters, digits, '.', '_' and '-'")
    for option, value in (("--namespace", namespace), ("--storage-class", storage_class), ("--secret", keys)):
        _check_label(option, value)
    text = (resources.files("shoalfs.csi") / "templates/driver.yaml").read_text()
    optional = r"(?s) *# With --snapshots:\n(.*?) *# End of --snapshots\.\n"
    template = Template(re.sub(optional, r"\1" if snapshots else "", text))
    values = {"image": image, "namespace": namespace, "storage_class": storage_class, "secret": keys}
    sys.stdout.write(template.substitute(values, kubelet_dir=kubelet_dir, root=root, name=name))


@app.command("add-nodes")
def add_nodes(
    cluster: FileOptions,
    wait_s: Annotated[float, seconds_option("--wait", 0, 86_400, "Seconds to wait for the mounters' pods.")] = 300.0,
    name: NameOption = NAME,
) -> None:
    """Join all new Kubernetes nodes to the cluster. Nodes that have already joined are not changed. It needs
    kubectl and an operator's keys."""
    from shoalfs.cli.cluster.installation import Installation
    from shoalfs.cli.kubernetes import nodes

    _check_name(name)
    nodes.add_nodes(Installation.existing(cluster.config, StateDir(cluster.state)), name, wait_s)


@app.command()
def uninstall(storage_class: ClassOption = "shoalfs", name: NameOption = NAME) -> None:
    """Delete the objects of the manifest, with the driver's namespace, unless a volume is in use. Claims, volumes and
    their files stay. It needs kubectl."""
    from shoalfs.cli.kubernetes import uninstalling

    _check_name(name)
    _check_label("--storage-class", storage_class)
    uninstalling.uninstall(name, storage_class)


def _check(option: str, value: str, pattern: str, expected: str) -> None:
    if not re.fullmatch(pattern, value, re.ASCII):
        raise UserError(f"{option} {value!r}: expected {expected}")


def _check_label(option: str, value: str) -> None:
    _check(option, value, rf"(?=.{{1,63}}\Z){_LABEL}", "up to 63 lowercase letters, digits and '-'")


def _check_name(name: str) -> None:
    _check("--name", name, rf"(?=.{{1,63}}\Z){_LABEL}(\.{_LABEL})*", "a domain name of up to 63 characters")


def _check_driver(name: str, root: str) -> None:
    _check_name(name)
    most = volume_ids.ROOT_BYTES_MAX
    _check("--root", root, rf"(?=.{{1,{most}}}\Z)(/\w[\w.-]*)+", f"a path such as {ROOT}, of up to {most} characters")


def _socket(option: str, endpoint: str) -> str:
    """The path in it. Raises UserError."""
    found = re.fullmatch(r"unix:(?://)?(/[^/].*)", endpoint)
    if found is None or not endpoint.isprintable() or len(found[1].encode()) > UNIX_PATH_BYTES_MAX:
        raise UserError(f"{option} {endpoint!r}: expected unix:///PATH, of at most {UNIX_PATH_BYTES_MAX} bytes")
    return found[1]


def _check_can_run(command: str) -> None:
    for module, package in _EXTRA.items():
        if importlib.util.find_spec(module) is None:
            raise UserError(f"csi {command}: the Python package {package} is missing: pip install grpcio protobuf")
    if os.geteuid() != 0:
        raise UserError(f"csi {command}: mounting and setting the owners of volumes needs root: run it as root")
