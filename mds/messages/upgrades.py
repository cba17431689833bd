"""Which versions the processes of a cluster speak, and raising the cluster's. Pure: data only."""

from typing import Final

from shoalfs.base.method import Message, Method, Nothing
from shoalfs.base.versions import Feature
from shoalfs.mds.messages import CLIENT, OPERATORS


class Process(Message, frozen=True):
    """A metadata node, a chunkserver or a client with a session. ``version``: the newest that it speaks; None: the
    leader has no connection with it."""

    role: str
    name: str
    release: str = ""
    version: int | None = None


class Versions(Message, frozen=True):
    """The versions of the cluster and of its processes, the leader included, and the features that the leader knows."""

    cluster_version: int
    features: tuple[Feature, ...]
    processes: tuple[Process, ...]

    @property
    def newest(self) -> int:
        """The version that an upgrade would end with. A client may be ahead of all servers."""
        return max(self.cluster_version, *(one.version or 0 for one in self.processes if one.role != CLIENT))

    @property
    def obstacles(self) -> list[str]:
        """Why the cluster cannot be raised to :attr:`newest`: one line for each process, with what to do."""
        newest = self.newest
        if newest == self.cluster_version:
            return []
        remedy = {CLIENT: "end its session with `shoal session evict`"}
        return [
            f"{one.role} {one.name} is not connected: start it, or {remedy.get(one.role, 'take it out of the cluster')}"
            if one.version is None
            else f"{one.role} {one.name} has version {one.version}: start it again with the new release"
            for one in self.processes
            if (one.version or 0) < newest
        ]


GET_VERSIONS: Final = Method(380, "upgrade.status", Nothing, Versions, roles=OPERATORS, has_long_reply=True)
FINISH_UPGRADE: Final = Method(381, "upgrade.finish", Nothing, Versions, roles=OPERATORS, has_long_reply=True)
