"""What the leader knows of sessions. It tells a test whether a call has waited for a TTL, where a clock could not."""

import re

from harness.cluster import Cluster
from shoalfs.host.connection import call, locate
from shoalfs.host.operator_calls import ask_status
from shoalfs.mds.messages import SessionInfo


def sessions(cluster: Cluster) -> dict[int, SessionInfo]:
    """All, by their numbers. It starts no process, which would close this one's files on mounts that stand still."""
    return {one.session: one for one in call(locate(None, None, str(cluster.state)), ask_status).sessions}


def lapsed(cluster: Cluster) -> set[int]:
    """The sessions that have ever outlasted their TTL without a renewal, also those that have ended since."""
    logs = "".join(path.read_text(errors="replace") for path in (cluster.state / "log").glob("mds-*.log"))
    return set(map(int, re.findall(r"session (\d+) (?:expired: it )?is silent", logs)))


class NewSessions:
    """Those that begin after this object. What earlier tests have left in a shared cluster may lapse at any time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._earlier = sessions(cluster).keys() | lapsed(cluster)

    def lapsed(self) -> set[int]:
        return lapsed(self._cluster) - self._earlier
