"""The numbers of `shoal top`: differences between two samples of all servers. Pure.

A mount has no port. Its row is what all servers report of their connections from it.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from shoalfs.mds.messages import CHUNKSERVER, MDS, SessionInfo
from shoalfs.transport.wire.link_status import Activity, Traffic


class Server(NamedTuple):
    name: str
    address: str
    role: str
    machine: str = ""  # its name in the cluster, if known


class Sample(NamedTuple):
    """The state of all servers at one moment.

    ``replies``: the answer of each server, or why there is none. ``trouble``: why servers and sessions are those of an
    earlier sample.
    """

    replies: Mapping[Server, Activity | str]
    sessions: Sequence[SessionInfo]
    trouble: str = ""


@dataclass
class _Rate:
    """The fields of Traffic, per second."""

    requests: float = 0.0
    errors: float = 0.0
    total_s: float = 0.0
    received_bytes: float = 0.0
    sent_bytes: float = 0.0

    def add(self, before: Traffic, now: Traffic, passed_s: float) -> None:
        for name, value in vars(self).items():
            setattr(self, name, value + (getattr(now, name) - getattr(before, name)) / passed_s)

    @property
    def latency_ms(self) -> float | None:
        return round(1000 * self.total_s / self.requests, 2) if self.requests else None


def between(before: Sample, now: Sample) -> dict[str, Any]:
    """The view. Keys are only ever added."""
    servers = []
    of_peers = defaultdict[tuple[str, str], _Rate](_Rate)  # by their name and the role of the server
    for server, new in now.replies.items():
        old = before.replies.get(server)
        if isinstance(new, Activity) and isinstance(old, Activity) and old.run == new.run:
            servers.append({**server._asdict(), **_of_server(old, new), "trouble": ""})
            for number, (name, traffic) in new.peers.items():
                _, earlier = old.peers.get(number, (name, Traffic()))
                of_peers[name, server.role].add(earlier, traffic, new.clock_s - old.clock_s)
        else:
            trouble = new if isinstance(new, str) else "has just started responding: no rates yet"
            servers.append({**server._asdict(), **dict.fromkeys(_ServerRow._fields), "trouble": trouble})
    by_process = defaultdict[str, list[SessionInfo]](list)  # a session is named HOST:PID:PLACE, a connection HOST:PID
    for session in now.sessions:
        by_process[":".join(session.client.split(":")[:2])].append(session)
    mounts = [_of_mount(own, of_peers[name, MDS], of_peers[name, CHUNKSERVER]) for name, own in by_process.items()]
    mounts.sort(key=lambda row: (-row["metadata_requests_per_s"] - row["data_requests_per_s"], row["client"]))
    return {"servers": servers, "mounts": mounts, "trouble": now.trouble}


class _ServerRow(NamedTuple):
    cpu_percent: int
    memory_bytes: int
    requests_per_s: float
    latency_ms: float | None
    in_flight: int
    errors_per_s: float
    received_bytes_per_s: int
    sent_bytes_per_s: int


def _of_server(old: Activity, new: Activity) -> dict[str, Any]:
    passed_s, rate = new.clock_s - old.clock_s, _Rate()
    rate.add(old.total, new.total, passed_s)
    return _ServerRow(
        cpu_percent=round(100 * (new.cpu_s - old.cpu_s) / passed_s),
        memory_bytes=new.memory_bytes,
        requests_per_s=round(rate.requests, 1),
        latency_ms=rate.latency_ms,
        in_flight=new.in_flight,
        errors_per_s=round(rate.errors, 1),
        received_bytes_per_s=round(rate.received_bytes),
        sent_bytes_per_s=round(rate.sent_bytes),
    )._asdict()


def _of_mount(sessions: Sequence[SessionInfo], metadata: _Rate, data: _Rate) -> dict[str, Any]:
    return {
        "client": sessions[0].client,
        "sessions": [session.session for session in sessions],
        "metadata_requests_per_s": round(metadata.requests, 1),
        "metadata_latency_ms": metadata.latency_ms,
        "data_requests_per_s": round(data.requests, 1),
        "data_latency_ms": data.latency_ms,
        "read_bytes_per_s": round(metadata.sent_bytes + data.sent_bytes),
        "written_bytes_per_s": round(metadata.received_bytes + data.received_bytes),
        "metadata_written_bytes_per_s": round(metadata.received_bytes),
        "opens": sum(session.shown_opens for session in sessions),
        "leases": sum(session.leases for session in sessions),
    }
