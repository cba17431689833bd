"""What `shoal csi serve` and `shoal csi mounter` run (see `process/daemon.py`)."""

import logging
from typing import Final

import trio

from shoalfs.csi import messages as m
from shoalfs.csi import server
from shoalfs.csi.cluster import Cluster
from shoalfs.csi.filesystems import Controllers
from shoalfs.csi.mounter import Mounter, RemoteMounter
from shoalfs.csi.node import Node
from shoalfs.csi.node_records import NodeRecords
from shoalfs.csi.server import Route, route
from shoalfs.host.state_dir import StateDir
from shoalfs.process import system
from shoalfs.version import __version__

log: Final = logging.getLogger("shoal.csi")

_POLL_S: Final = 0.5


def node_of(node_id: str, where: Cluster, mounter: str | None) -> Node:
    """Build the Node service. ``mounter`` is the mounter's socket; without it this process starts the mounts."""
    mounting = Mounter(where) if mounter is None else RemoteMounter(mounter)
    return Node(node_id, mounting, NodeRecords(StateDir(where.choice.state).at("csi")))


def _identity_routes(name: str) -> list[Route]:
    """The identity service, which every role has. A probe does not contact the cluster: restarting the driver
    would not end an outage."""
    features = (
        m.PluginFeature(service=m.Choice(m.CONTROLLER_SERVICE)),
        m.PluginFeature(volume_expansion=m.Choice(m.ONLINE_EXPANSION)),
    )
    return [
        route(m.PLUGIN_INFO, lambda _: m.PluginInfo(name, __version__)),
        route(m.PLUGIN_FEATURES, lambda _: m.PluginFeatures(features)),
        route(m.PROBE, lambda _: m.Probed(m.Flag(True))),
    ]


async def run_driver(
    path: str, name: str, controller: Controllers | None, node: Node | None, *, task_status: trio.TaskStatus[None]
) -> None:
    """Serve until cancelled. Mounts are left as they are."""
    routes = _identity_routes(name)
    async with trio.open_nursery() as nursery:
        if controller is not None:
            await nursery.start(controller.run)
            routes += controller.routes()
        if node is not None:
            routes += node.routes()
        async with server.serving(path, routes):
            task_status.started()
            await trio.sleep_forever()


async def run_mounter(path: str, where: Cluster, *, task_status: trio.TaskStatus[None]) -> None:
    """Serve until cancelled, and then until the last volume is unstaged: when this process ends, its container does,
    with all mounts.

    A mounter whose pod was deleted by force continues in that way, while Kubernetes starts the next. That one waits.
    The lock covers the moments in which the old one does not listen.
    """
    async with await trio.open_file(f"{path}.lock", "ab") as lock:
        has_logged = False
        while not system.lock(lock.fileno()) or server.is_served(path):
            if not has_logged:
                log.warning("%s: an earlier mounter serves there until its last volume is unstaged: waiting", path)
                has_logged = True
            await trio.sleep(_POLL_S)
        await _serve_mounter(path, Mounter(where), task_status)


async def _serve_mounter(path: str, mounter: Mounter, task_status: trio.TaskStatus[None]) -> None:
    try:
        async with server.serving(path, mounter.routes()):
            task_status.started()
            await trio.sleep_forever()
    except trio.Cancelled:
        with trio.CancelScope(shield=True):
            # Only while no call is served is "none" certain: one that is in progress may be about to mount.
            while points := await trio.to_thread.run_sync(mounter.in_use):
                async with server.serving(path, mounter.routes()):
                    log.warning("still serving until the last of %d volumes is unstaged: drain the node", len(points))
                    while await trio.to_thread.run_sync(mounter.in_use):  # noqa: ASYNC110 - there is no event for it
                        await trio.sleep(_POLL_S)
        raise
