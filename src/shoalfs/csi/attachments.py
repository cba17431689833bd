"""A volume is attached to a node as long as the node's name has a grant for its directory.

The grants are the only record, so each call makes one change at most. All functions raise Refusal and ShoalError.
"""

import errno
import os

from shoalfs.base.errors import PosixError
from shoalfs.base.method import Nothing
from shoalfs.csi import checks
from shoalfs.csi.messages import Mode
from shoalfs.csi.refusal import Code, Refusal
from shoalfs.host.connection import Operator
from shoalfs.mds.client import grants
from shoalfs.mds.messages import CLIENT
from shoalfs.mds.messages.roster import GET_ROSTER


async def by_volume(operator: Operator) -> dict[str, dict[str, bool]]:
    """For each granted path, the names that have it, and whether each may only read it."""
    found: dict[str, dict[str, bool]] = {}
    for name, held in (await grants.list_all(operator.leader)).names.items():
        for grant in held.grants:
            found.setdefault(os.fsdecode(grant.path), {})[name] = grant.read_only
    return found


async def _nodes_of(operator: Operator, volume_id: str) -> dict[str, bool]:
    return (await by_volume(operator)).get(volume_id, {})


async def check_joined(operator: Operator, node_id: str) -> None:
    """``operator`` is of the first filesystem, which has the roster."""
    members = (await operator.leader.call(GET_ROSTER, Nothing())).body.members
    if not any(machine.name == node_id and machine.role == CLIENT for machine in members.values()):
        raise Refusal(Code.NOT_FOUND, f"node {node_id!r}: no client of this name has joined: run `shoal csi add-nodes`")


async def attach(operator: Operator, volume_id: str, node_id: str, mode: Mode, *, read_only: bool) -> None:
    nodes = await _nodes_of(operator, volume_id)
    if node_id in nodes:
        if nodes[node_id] != read_only:
            raise Refusal(
                Code.ALREADY_EXISTS, f"{volume_id} is attached to {node_id} with different access rights: detach it"
            )
        return
    is_one_writer = mode is Mode.MULTI_NODE_SINGLE_WRITER and not read_only
    for other, only_reads in nodes.items():
        if not checks.allows_many_nodes(mode) or (is_one_writer and not only_reads):
            raise Refusal(
                Code.FAILED_PRECONDITION,
                f"{volume_id} is attached to {other}, and its access mode allows no further node",
            )
    try:
        await grants.allow(operator.leader, node_id, os.fsencode(volume_id), read_only=read_only)
    except PosixError as error:
        if error.errno == errno.EXDEV:
            raise Refusal(Code.FAILED_PRECONDITION, f"{volume_id} cannot be granted: {error}") from error
        raise


async def detach(operator: Operator, volume_id: str, node_id: str) -> None:
    """Revoke a node's grant for a volume; that of all nodes if ``node_id`` is empty."""
    for name in await _nodes_of(operator, volume_id):
        if node_id in (name, ""):
            await grants.revoke(operator.leader, name, os.fsencode(volume_id))


async def check_detached(operator: Operator, volume_id: str) -> None:
    for name in await _nodes_of(operator, volume_id):
        raise Refusal(Code.FAILED_PRECONDITION, f"{volume_id} is attached to {name}: delete its pods first")
