"""The servers of the one-machine cluster of `shoal up`, and the configuration of each.

Every process gets a configuration file of the ordinary kind. So a larger cluster is made by copying these files to more
machines and changing the addresses.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from shoalfs.base.errors import UserError
from shoalfs.host.state_dir import ClusterRecord, StateDir
from shoalfs.process.config import Address, HostPort

MDS_CHOICES = (1, 3)
MODES = {"names": ("ordered", "durable"), "close": ("ordered", "early", "commit", "durable")}  # of the mount
NODES_MAX = 16  # chunkservers on one machine; more would only share the same disks
MOUNT = "mount"


@dataclass(frozen=True)
class Daemon:
    """One server: ``arguments`` start it, given its configuration file's path."""

    name: str
    kind: str
    address: str
    tables: Mapping[str, Mapping[str, object]]

    def arguments(self, config_path: str) -> list[str]:
        return [self.kind, "run", "--config", config_path]


def servers(state: StateDir, cluster: ClusterRecord) -> list[Daemon]:
    """All servers, in the order in which they are started. Raises UserError if a socket's path is too
    long."""
    return [_mds(state, cluster, node) for node in range(1, cluster.mds + 1)] + [
        _chunkserver(state, cluster, node) for node in range(1, cluster.nodes + 1)
    ]


def mount_tables(state: StateDir, cluster: ClusterRecord) -> dict[str, dict[str, object]]:
    """The configuration of the mount."""
    table = {"mds": list(peers(state, cluster).values()), **_metrics(cluster, cluster.mds + cluster.nodes)}
    return {"cluster": {"id": cluster.cluster_id}, "mount": table | {key: getattr(cluster, key) for key in MODES}}


def _metrics(cluster: ClusterRecord, earlier: int) -> dict[str, object]:
    """The key of the process that has ``earlier`` ones before it: each takes the next port. Raises UserError."""
    if not cluster.metrics:
        return {}
    try:
        first = HostPort.parse(cluster.metrics).port
    except ValueError as error:
        raise UserError(f"--metrics: {error}") from error
    highest = 65_535 - cluster.mds - cluster.nodes
    if not 1 <= first <= highest:
        raise UserError(
            f"--metrics {cluster.metrics}: expected a port from 1 to {highest}: one port is used per process"
        )
    return {"metrics": f"{cluster.metrics.rpartition(':')[0]}:{first + earlier}"}


def check(cluster: ClusterRecord) -> None:
    """Raise UserError unless such a cluster can be made."""
    if cluster.mds not in MDS_CHOICES:
        raise UserError(f"--mds {cluster.mds}: expected 1, or 3 to survive the failure of one")
    if not 1 <= cluster.nodes <= NODES_MAX:
        raise UserError(f"--nodes {cluster.nodes}: expected 1 to {NODES_MAX}")
    if not 1 <= cluster.replicas <= cluster.nodes:
        raise UserError(f"--replicas {cluster.replicas}: expected 1 to {cluster.nodes}, the number of nodes")


def _socket(state: StateDir, name: str) -> str:
    try:
        return str(Address.parse(f"unix:{state.at('sock', f'{name}.sock')}"))
    except ValueError as error:
        raise UserError(f"state: {state.path}: {error}: name one with --state") from error


def peers(state: StateDir, cluster: ClusterRecord) -> dict[int, str]:
    """Where each metadata node listens, by its number."""
    return {node: _socket(state, f"mds-{node}") for node in range(1, cluster.mds + 1)}


def _mds(state: StateDir, cluster: ClusterRecord, node: int) -> Daemon:
    name = f"mds-{node}"
    address = _socket(state, name)
    table = {
        "node": node,
        "listen": address,
        "peers": peers(state, cluster),
        "data_dir": state.at("data", name),
        "replicas": cluster.replicas,
        **_metrics(cluster, node - 1),
    }
    return Daemon(name, "mds", address, {"cluster": {"id": cluster.cluster_id}, "mds": table})


def _chunkserver(state: StateDir, cluster: ClusterRecord, node: int) -> Daemon:
    name = f"chunkserver-{node}"
    address = _socket(state, name)
    table = {
        "name": name,
        "listen": address,
        "targets": [{"path": state.at("data", name), "size": cluster.target_bytes}],
        "mds": list(peers(state, cluster).values()),
        **_metrics(cluster, cluster.mds + node - 1),
    }
    return Daemon(name, "chunkserver", address, {"cluster": {"id": cluster.cluster_id}, "chunkserver": table})
