"""The disks that filesystems share. A disk goes by the number of its target in the first filesystem."""

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import DISK_ID_BYTES
from shoalfs.host.connection import Operator, Reach, connect
from shoalfs.host.operator_calls import ask_status
from shoalfs.mds.client.roster import single_error
from shoalfs.mds.messages import OBJECT_STORE, Target, TargetState
from shoalfs.process import advice

_ADDING_S: Final = 90.0
_POLL_S: Final = 0.5


class _NamedMistake(UserError):
    """Its text names the filesystem."""


class _NamedFailure(ShoalError):
    """Its text names the filesystem."""


@contextmanager
def naming(filesystem: str) -> Iterator[None]:
    """Add the name of a further filesystem to the errors of the block."""
    try:
        with single_error():
            yield
    except (ShoalError, UserError) as error:
        if not filesystem or isinstance(error, _NamedMistake | _NamedFailure):
            raise
        raise (_NamedMistake if isinstance(error, UserError) else _NamedFailure)(
            advice.qualified(f"filesystem {filesystem}: {error}", filesystem)
        ) from error


@asynccontextmanager
async def operator_of(reach: Reach) -> AsyncIterator[Operator]:
    """As :func:`~shoalfs.host.connection.connect`, with single errors that name the filesystem."""
    with naming(reach.filesystem):
        async with connect(reach) as operator:
            yield operator


def on_disks(disks: Iterable[Target], targets: Iterable[Target]) -> list[Target]:
    """Those ``targets`` of a further filesystem that share a disk with one of the first's."""
    ids = {disk.uuid[:DISK_ID_BYTES] for disk in disks}
    return [target for target in targets if target.uuid[:DISK_ID_BYTES] in ids]


def without_successor(chosen: Sequence[Target], targets: Iterable[Target]) -> list[Target]:
    """Those ``chosen`` of the first filesystem's ``targets`` that stand for their disks.

    One that was emptied does not, once a new target serves in its directory.
    """
    numbers = {one.id for one in chosen}
    serving = [one for one in targets if one.id not in numbers and one.state in (TargetState.UP, TargetState.SYNCING)]
    return [one for one in chosen if not on_disks([one], serving)]


def lacking(disks: Iterable[Target], targets: Iterable[Target]) -> list[Target]:
    """Those targets of the first filesystem that are up, and whose disks have none of ``targets``."""
    ids = {target.uuid[:DISK_ID_BYTES] for target in targets}
    serving = (one for one in disks if one.state in (TargetState.UP, TargetState.SYNCING) and one.media != OBJECT_STORE)
    return [disk for disk in serving if disk.uuid[:DISK_ID_BYTES] not in ids]


async def wait_added(first: Operator, node: str, further: Sequence[Reach]) -> None:
    """Wait until all filesystems use the disks of this machine. Raises ShoalError."""
    deadline = trio.current_time() + _ADDING_S
    disks = [one for one in (await ask_status(first)).map.targets if one.node == node] if further else []
    for reach in further:
        async with operator_of(reach) as operator:
            while missing := lacking(disks, (await ask_status(operator)).map.targets):
                if trio.current_time() > deadline:
                    raise ShoalError(
                        f"it does not use target {missing[0].id} yet: run `shoal cluster start` on {node}, and read "
                        "the log of that chunkserver"
                    )
                await trio.sleep(_POLL_S)
