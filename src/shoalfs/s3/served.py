"""The directory that a gateway serves: how it is named, and connecting to it."""

from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from shoalfs.base.errors import UserError
from shoalfs.client.client import AsyncClient
from shoalfs.client.connect import Target, connect_direct, find_cluster
from shoalfs.host import typed_paths
from shoalfs.host.connection import ClusterChoice, locate
from shoalfs.process.machine_files import MachineFiles


@dataclass(frozen=True, slots=True)
class ServedDirectory:
    """Arguments of `client/connect.py`."""

    target: Target
    root: str
    config: str | None
    state: str | None

    def connect(self) -> AbstractAsyncContextManager[AsyncClient]:
        """A client whose root is the served directory. Raises OSError."""
        return connect_direct(
            self.target, root=self.root, config=self.config, state=self.state, label="s3", syncs_early=True
        )

    def machine(self) -> MachineFiles | None:
        """This machine's files, if it has joined the cluster. Raises ConnectionError."""
        cluster, _ = find_cluster(self.target, "", self.config, self.state)
        return locate(list(cluster.nodes), self.config, self.state).machine


def find(directory: str, cluster: ClusterChoice) -> ServedDirectory:
    """Return the directory that a gateway is to serve.

    ``directory`` is in a mount or, if it is in none, a path in the cluster that ``cluster`` names.
    """
    try:
        found = typed_paths.read_path(directory)
    except UserError:  # a gateway also takes a relative path from the root
        found = typed_paths.read_path(typed_paths.SCHEME + directory)
    cluster = cluster.at(found)
    if found.mount is not None:
        return ServedDirectory(directory, "", cluster.config, None)
    return ServedDirectory(cluster.mds, found.path, cluster.config, cluster.state)
