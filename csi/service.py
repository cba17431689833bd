"""What `shoal csi serve` and `shoal csi mounter` run (see `process/daemon.py`)."""

import logging
from typing import Final

import trio

from shoalfs.csi import identity, server
from shoalfs.csi.cluster import Cluster
from shoalfs.csi.controller import Controller
from shoalfs.csi.mounter import Mounter, RemoteMounter
from shoalfs.csi.node import Node
from shoalfs.csi.node_records import NodeRecords
from shoalfs.host.state_dir import StateDir
from shoalfs.process import system

log: Final = logging.getLogger("shoal.csi")

_LOOK_S: Final = 0.5


def node_of(node_id: str, where: Cluster, mounter: str | None) -> Node:
    """``mounter``: its socket; None: this process starts the mounts."""
    mounting = Mounter(where) if mounter is None else RemoteMounter(mounter)
    return Node(node_id, mounting, NodeRecords(StateDir(where.state).at("csi")))


async def run_driver(
    path: str, name: str, controller: Controller | None, node: Node | None, *, task_status: "trio.TaskStatus[None]"
) -> None:
    """Serve until cancelled. Mounts are left as they are."""
    routes = identity.routes(name)
    async with trio.open_nursery() as nursery:
        if controller is not None:
            await nursery.start(controller.run)
            routes += controller.routes()
        if node is not None:
            routes += node.routes()
        async with server.serving(path, routes):
            task_status.started()
            await trio.sleep_forever()


async def run_mounter(path: str, where: Cluster, *, task_status: "trio.TaskStatus[None]") -> None:
    """Serve until cancelled, and then until the last volume is unstaged: when this process ends, its container does,
    with all mounts.

    A mounter whose pod was deleted by force goes on in that way, while Kubernetes starts the next. That one waits. The
    lock covers the moments in which the old one does not listen.
    """
    async with await trio.open_file(f"{path}.lock", "ab") as lock:
        has_logged = False
        while not system.lock(lock.fileno()) or server.is_served(path):
            if not has_logged:
                log.warning("%s: an earlier mounter serves there until its last volume is unstaged: waiting", path)
                has_logged = True
            await trio.sleep(_LOOK_S)
        await _serve_mounter(path, Mounter(where), task_status)


async def _serve_mounter(path: str, mounter: Mounter, task_status: "trio.TaskStatus[None]") -> None:
    try:
        async with server.serving(path, mounter.routes()):
            task_status.started()
            await trio.sleep_forever()
    except trio.Cancelled:
        with trio.CancelScope(shield=True):
            # Only while no call is served is "none" certain: one that is under way may be about to mount.
            while points := await trio.to_thread.run_sync(mounter.in_use):
                async with server.serving(path, mounter.routes()):
                    log.warning("serving on until the last of %d volumes is unstaged: drain the node", len(points))
                    while await trio.to_thread.run_sync(mounter.in_use):  # noqa: ASYNC110 - there is no event for it
                        await trio.sleep(_LOOK_S)
        raise
