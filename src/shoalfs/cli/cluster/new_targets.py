"""Adds a target to running chunkservers: a directory to one, or an object store to one or all, with its pool."""

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from shoalfs.base.errors import Overloaded, PeerUnreachable, PosixError, TargetDown, TargetRemoved, UserError
from shoalfs.chunkserver.client.bucket_messages import directory_for
from shoalfs.chunkserver.client.messages import ADD_TARGET, AddTarget, TargetAdded
from shoalfs.cli.cluster.draining import drain_and_remove
from shoalfs.cli.filesystems.disks import wait_added
from shoalfs.host.connection import Operator, Reach
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.messages import OBJECT_STORE, ClusterMap, CreatePool, Op, TargetState
from shoalfs.process.progress import say

_ADD_MS: Final = 120_000  # a disk that belonged to another chunkserver has to be recovered first
_IS_TARGET: Final = re.compile(r"is target (\d+) of this chunkserver already")
_PRESENT: Final = frozenset({TargetState.UP, TargetState.SYNCING, TargetState.DRAINING})  # its server was up recently


async def add(request: AddTarget, node: str | None, pool: str, local: StateDir | None, operator: Operator) -> None:
    """Add a target to the chunkserver ``node`` or, if that is None, to all that are up.

    ``local`` is the state of a cluster that `shoal up` made. Raises UserError; the servers that have already added the
    target keep it.
    """
    map_ = (await ask_status(operator)).map
    media = {known.name: known.media for known in map_.pools}
    if media.get(pool, OBJECT_STORE) != OBJECT_STORE:
        raise UserError(f"--pool: {pool} is on disks: name a new pool, or one of the media class `object`")
    if node is None and local is None and request.object.startswith("file:"):
        raise UserError(
            f"{request.object} may be a different directory on each machine: add it to each NODE that has it"
        )
    nodes = [node] if node else sorted({target.node for target in map_.targets if target.state in _PRESENT})
    if not nodes:
        raise UserError("no chunkserver is up: start one first")
    for at, name in enumerate(nodes):
        try:
            added = await _ask(operator, name, address_of(map_, name), _placed(request, name, local))
        except UserError as error:
            if not at:
                raise
            raise UserError(f"{error}; then repeat the command with each NODE of {', '.join(nodes[at:])}") from error
        say(_outcome(name, request, added))
    if pool and pool not in media:
        await mutate(operator, Op.CREATE_POOL, CreatePool(pool, 1, 1, 0, OBJECT_STORE))
        say(f"pool {pool} was created: use it with `shoal tier move PATH {pool}`")


async def replace(number: int, directory: str, further: Sequence[Reach], operator: Operator) -> None:
    """Add ``directory`` beside that target, and take the target out, also in the ``further`` filesystems.

    Raises UserError, ShoalError."""
    map_ = (await ask_status(operator)).map
    old = next((target for target in map_.targets if target.id == number), None)
    if old is None:
        raise UserError(f"target {number}: not in the cluster map: see `shoal target list`")
    request = AddTarget(directory)
    try:
        say(_outcome(old.node, request, await _ask(operator, old.node, address_of(map_, old.node), request)))
    except UserError as error:
        existing = _IS_TARGET.search(str(error))  # the command is repeated
        if existing is None or int(existing[1]) == number:
            raise
    await wait_added(operator, old.node, further)
    await drain_and_remove(operator, [old], f"target {number}", further)
    say(f"if target {number} had another directory, and the configuration of {old.node} lists that, remove it there")


def address_of(map_: ClusterMap, node: str) -> str:
    """Return the address of a chunkserver. Raises UserError if the cluster has no such chunkserver."""
    targets = [target for target in map_.targets if target.node == node]
    if not targets:
        raise UserError(f"node {node}: not in the cluster map: see `shoal target list`")
    return max(targets, key=lambda target: (target.state in _PRESENT, target.id)).address


def _placed(request: AddTarget, node: str, local: StateDir | None) -> AddTarget:
    """The servers of `shoal up` share a machine, and keep everything in its directory."""
    if local is None or not request.object or request.object_dir:
        return request
    directory = directory_for(request.object, local.at("data", f"{node}-objects"))
    return msgspec.structs.replace(request, object_dir=directory)


async def _ask(operator: Operator, node: str, address: str, request: AddTarget) -> TargetAdded:
    """Ask a chunkserver to add a target. Raises UserError with the reason if it cannot be a target."""
    try:
        return (await operator.network.call(address, ADD_TARGET, request, timeout_ms=_ADD_MS)).body
    except PeerUnreachable as error:
        raise UserError(f"node {node}: its chunkserver does not answer: start it first ({error})") from error
    except (PosixError, TargetDown, TargetRemoved, Overloaded) as error:
        raise UserError(f"node {node}: {error}") from error


def _outcome(node: str, request: AddTarget, added: TargetAdded) -> str:
    what = f"{request.object or request.path} of {node}"
    if added.stands_by:
        return f"{node} is on standby: {added.stands_by}"
    if not added.target:
        return f"{what} will be added when the metadata service responds: see `shoal target list`"
    use = "pools of the class `object` use it" if request.object else "rebalancing moves data to it from fuller targets"
    return f"{what} is target {added.target}: {use}"
