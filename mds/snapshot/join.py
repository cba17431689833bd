"""How a new node joins an existing group: `shoal mds join`.

It asks any member, gets a number that no node had before, fetches the whole store as a snapshot, and creates a log
under that number. From then on it starts like every other node. It begins as a learner; the leader makes it a voter
when it has caught up, unless it joins as a reader.

Durable steps, in the node's directory; after a crash the same command continues with them:

1. ``joining``: the random id of the future log, synced. The group knows the new node by it, so a repeated request does
   not make two members.
2. The snapshot in ``installing`` (see `mds/snapshot/install.py`); fetched again after a crash before 4.
3. ``joined``: the number, synced; it counts instead of the configured one.
4. The log, with that number and id. Now this is a member's directory, and every start does what is left.
5. Remove ``joining``.

A directory that has a log never joins again: the log has the node's number and votes.
"""

import logging
import os
import secrets
import shutil
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import Overloaded, UserError
from shoalfs.base.ids import NodeId
from shoalfs.base.limits import REQUEST_TIMEOUT_MS_DEFAULT, SNAPSHOT_LEASE_MS, SNAPSHOT_RETRY_MS
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import MDS
from shoalfs.mds.messages.membership import JOIN, JOIN_READER, Join, Joined
from shoalfs.mds.raft.admin import LOG_ID_BYTES
from shoalfs.mds.raft.journal import create_journal, read_owner
from shoalfs.mds.raft.messages import peer_name
from shoalfs.mds.snapshot import fetch
from shoalfs.mds.snapshot.install import INSTALLING, LOG, STORE
from shoalfs.process.new_file import new_file, sync_directory
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import Network, open_network
from shoalfs.transport.wire.session import Hello

log: Final = logging.getLogger("shoal.mds.snapshot.join")

JOINING: Final = "joining"
JOINED: Final = "joined"


async def join(
    directory: Path, asked: list[str], address: str, cluster_id: bytes, carriers: Carriers, *, is_reader: bool = False
) -> None:
    """Make ``directory`` that of a new member of the group to which ``asked`` belong. Does nothing if it is a member's
    already.

    ``address`` is where the other members and clients will reach it; ``cluster_id`` may be empty. Raises UserError,
    ShoalError, and StorageFailed; then, and after a cancellation, it can be called again.
    """
    os.makedirs(directory, mode=0o700, exist_ok=True)
    owner = read_owner(directory / LOG)
    if owner is not None:
        log.info("%s has already joined as node %d", directory, owner.node)
        await trio.to_thread.run_sync(_finish, directory)
        return
    if (directory / STORE).exists():
        raise UserError(f"mds: {directory}: holds a store without a log: a node joins with an empty directory")
    log_id = await trio.to_thread.run_sync(_log_id, directory)
    async with open_network(carriers, Hello(cluster_id=cluster_id, role=MDS, name="mds-new")) as network:
        leader = LeaderFinder(network, asked, REQUEST_TIMEOUT_MS_DEFAULT)
        joined = (await leader.call(JOIN_READER if is_reader else JOIN, Join(log_id, address, address))).body
        giver = leader.address
    log.info("joining cluster %s as node %d", joined.cluster_id.hex(), joined.node)
    await trio.to_thread.run_sync(lambda: shutil.rmtree(directory / INSTALLING, ignore_errors=True))
    hello = Hello(cluster_id=joined.cluster_id, role=MDS, name=peer_name(joined.node))
    async with open_network(carriers, hello) as network:
        await _fetch(network, giver, joined, directory)
    await trio.to_thread.run_sync(_write_synced, directory / JOINED, b"%d" % joined.node)
    await trio.to_thread.run_sync(create_journal, directory / LOG, joined.cluster_id, joined.node, log_id)
    await trio.to_thread.run_sync(_finish, directory)


async def _fetch(network: Network, giver: str, joined: Joined, directory: Path) -> None:
    """Fetch a snapshot; try again while the other member has too many for others. Raises as `fetch.fetch`."""
    give_up = trio.current_time() + 2 * SNAPSHOT_LEASE_MS / 1000
    while True:
        try:
            await fetch.fetch(network, giver, joined.node, directory, joined.cluster_id)
        except Overloaded as error:
            if trio.current_time() > give_up:
                raise
            log.info("%s has no room for a snapshot, asking again: %s", giver, error)
            await trio.sleep(SNAPSHOT_RETRY_MS / 1000)
        else:
            return


def _log_id(directory: Path) -> bytes:
    """The id in ``joining``, created if it is missing."""
    path = directory / JOINING
    if path.exists() and len(known := path.read_bytes()) == LOG_ID_BYTES:
        return known
    log_id = secrets.token_bytes(LOG_ID_BYTES)
    _write_synced(path, log_id)
    return log_id


def _write_synced(path: Path, content: bytes) -> None:
    with new_file(path.parent, path.name) as new:
        new.file.write(content)
        new.finish(path)


def joined_number(directory: Path) -> NodeId | None:
    """The number of a node that joined; None for a founder of the group."""
    path = directory / JOINED
    return NodeId(int(path.read_text())) if path.exists() else None


def _finish(directory: Path) -> None:
    (directory / JOINING).unlink(missing_ok=True)
    sync_directory(directory)
