"""`shoal pool`: manages pools, which define how chunks are stored, and sets which directories use them.

A directory's pool is the extended attribute ``trusted.shoal.pool``. It applies to files and directories that are
created there from then on.
"""

import errno
import os
import re
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final

import trio
import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.ids import InodeId, PoolId
from shoalfs.base.limits import FRAGMENTS_MAX, REPLICAS_MAX
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.cli.reports.risks import stopped_writes
from shoalfs.host import typed_paths
from shoalfs.host.connection import Operator, call
from shoalfs.host.operator_calls import ask_status, mutate
from shoalfs.mds.messages import (
    OBJECT_STORE,
    POOL_USERS,
    CreatePool,
    ListPoolUsers,
    MdsStatus,
    Op,
    Pool,
    RemovePool,
    SetPool,
)
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the pool, from `shoal pool list`.")]
MinAckOption = Annotated[
    int | None,
    typer.Option(
        "--min-ack",
        metavar="N",
        min=1,
        max=FRAGMENTS_MAX,
        help="Number of targets that must store a chunk before a write is acknowledged.",
    ),
]
ReplicasOption = Annotated[
    int | None, typer.Option("--replicas", metavar="N", min=1, max=REPLICAS_MAX, help="Copies of each chunk.")
]
MediaOption = Annotated[
    str | None,
    typer.Option(
        "--media",
        metavar="CLASS",
        help='Use only targets of this media class: nvme, ssd, hdd or object; "any": all disks.',
    ),
]
CostOption = Annotated[
    str | None,
    typer.Option("--cost", metavar="LABEL", help="Monthly cost of one TiB of files in this pool, such as '23 USD'."),
]
_XATTR: Final = "trusted.shoal.pool"
_REOPEN_S: Final = 5.0
COLUMNS: Final = {
    "id": "pool",
    "name": "name",
    "redundancy": "redundancy",
    "min_ack": "min ack",
    "media": "class",
    "used_bytes": "used",
    "capacity_bytes": "capacity",
    "cost": "cost",
    "reads_per_s": "reads/s",
    "writes_per_s": "writes/s",
    "groups": "groups",
    "state": "state",
}


@app.command("create")
def create(
    cluster: ClusterOptions,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="Name of the new pool: letters, digits, '-', '_' and '.'.")
    ],
    replicas: ReplicasOption = None,
    erasure: Annotated[
        str | None,
        typer.Option(
            metavar="K+M", help="Erasure coding with K data and M parity fragments, such as 4+2: any M may be lost."
        ),
    ] = None,
    min_ack: MinAckOption = None,
    media: MediaOption = None,
    cost: CostOption = None,
) -> None:
    """Create a replicated or an erasure-coded pool. The number of copies can be changed later; K+M cannot."""
    if (replicas is None) == (erasure is None):
        raise UserError("pool create: give either --replicas N or --erasure K+M")
    data, width = (1, replicas) if replicas is not None else fragments(erasure or "")
    assert width is not None
    request = CreatePool(name, width, data, min_ack or 0, "" if media in (None, "any") else media or "", cost or "")
    warning = call(cluster.locate(), partial(_apply, op=Op.CREATE_POOL, request=request, name=name))
    is_cold = request.media == OBJECT_STORE
    use = f"shoal tier move PATH {name}" if is_cold else f"shoal pool use {name} DIRECTORY"
    say(f"pool {name} was created: use it with `{use}`")
    if warning:
        say(warning)


@app.command("set")
def change(
    cluster: ClusterOptions,
    name: NameArgument,
    replicas: ReplicasOption = None,
    min_ack: MinAckOption = None,
    rename: Annotated[str | None, typer.Option(metavar="NEW", help="New name of the pool.")] = None,
    media: MediaOption = None,
    cost: CostOption = None,
) -> None:
    """Change a pool. Copies are added or removed in the background."""
    if replicas is None and min_ack is None and rename is None and media is None and cost is None:
        raise UserError("pool set: give --replicas N, --min-ack N, --media CLASS, --cost LABEL or --rename NEW")
    request = SetPool(name, rename, min_ack, replicas, media="" if media == "any" else media, cost=cost)
    warning = call(cluster.locate(), partial(_apply, op=Op.SET_POOL, request=request, name=rename or name))
    say(
        f"pool {name} was changed"
        + (": `shoal status` shows the progress of its copies" if replicas is not None else "")
    )
    if warning:
        say(warning)


async def _apply(operator: Operator, *, op: Op, request: CreatePool | SetPool, name: str) -> str:
    """Apply a change of a pool. Returns a warning about the pool that has this name afterwards, if there is one."""
    await mutate(operator, op, request)
    map_ = (await ask_status(operator)).map
    return next((stopped_writes(map_, pool) for pool in map_.pools if pool.name == name), "")


@app.command("remove")
def remove(cluster: ClusterOptions, name: NameArgument) -> None:
    """Remove a pool. Refused while a directory, file or chunk is in it."""
    call(cluster.locate(), partial(_remove, name=name))
    say(f"pool {name} was removed")


@app.command("list")
def list_pools(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the pools."""
    print_rows(output, describe(call(cluster.locate(), ask_status)), COLUMNS)


@app.command("use")
def use(
    name: NameArgument,
    directory: Annotated[str, typer.Argument(metavar="DIRECTORY", help="A directory in a mount.")],
) -> None:
    """Set the pool for new files and directories in a directory. Needs root. Existing files keep their pool."""
    typed_paths.read_mounted(directory)
    try:
        os.setxattr(directory, _XATTR, name.encode())
    except OSError as error:
        why = {
            errno.EINVAL: f"there is no pool {name}: see `shoal pool list`",
            errno.EPERM: "only root can set the pool",
            errno.ENOTSUP: "not a directory of a shoalfs mount",
            errno.EBUSY: f"pool {name} is being removed",
        }.get(error.errno or 0, error.strerror)
        raise UserError(f"pool use: {directory}: {why}") from error
    say(f"new files and directories in {directory} go to pool {name}")


def fragments(text: str) -> tuple[int, int]:
    """K, and K + M, from the text "K+M". Raises UserError."""
    found = re.fullmatch(r"([0-9]{1,3})\+([0-9]{1,3})", text)
    data, parity = (int(found[1]), int(found[2])) if found else (0, 0)
    if data < 2 or parity < 1:
        raise UserError(f"--erasure {text}: expected K+M with K at least 2 and M at least 1, such as 4+2")
    return data, data + parity


def describe(found: MdsStatus) -> list[dict[str, Any]]:
    """One row for each pool. Space and load are those of all targets that it may use, other pools' included."""
    usage = {entry.target: entry for entry in found.usage}

    def total(pool: Pool, field: str) -> int:
        used = (usage[target.id] for target in found.map.targets if pool.uses(target) and target.id in usage)
        return sum(getattr(entry, field) for entry in used)

    return [
        {
            "id": pool.id,
            "name": pool.name,
            "redundancy": pool.redundancy,
            "data": pool.data,
            "parity": pool.parity,
            "min_ack": pool.min_ack,
            "media": pool.media,
            "used_bytes": total(pool, "used_bytes"),
            "capacity_bytes": total(pool, "capacity_bytes"),
            "cost": pool.cost,
            "reads_per_s": total(pool, "reads_per_s"),
            "writes_per_s": total(pool, "writes_per_s"),
            "state": "being removed" if pool.closing_epoch else "open",
            "groups": sum(group.pool == pool.id for group in found.map.groups),
        }
        for pool in found.map.pools
    ]


async def _remove(operator: Operator, name: str) -> None:
    """Close the pool, and remove it if no file or directory uses it; otherwise open it again. If this is interrupted,
    the pool stays closed until the command is repeated."""
    await mutate(operator, Op.SET_POOL, SetPool(name, closing=True))
    (pool,) = [pool for pool in (await ask_status(operator)).map.pools if pool.name == name]
    try:
        used = await _users(operator, pool.id)
        if used is not None:
            raise UserError(f"pool remove: {name}: in use by {used}")
        await mutate(operator, Op.REMOVE_POOL, RemovePool(name, pool.closing_epoch))
    except BaseException:
        with trio.CancelScope(shield=True), trio.move_on_after(_REOPEN_S), suppress(ShoalError, UserError):
            await mutate(operator, Op.SET_POOL, SetPool(name, closing=False))
        raise


async def _users(operator: Operator, pool: PoolId) -> str | None:
    """What uses a pool, as text; None if nothing does."""
    files, directories, example, after = 0, 0, InodeId(0), InodeId(0)
    while True:
        found = (await operator.leader.call(POOL_USERS, ListPoolUsers(pool, after))).body
        files, directories, example = files + found.files, directories + found.directories, example or found.example
        after = found.next_ino
        if not after:
            break
    if not example:
        return None
    return f"{files} files and {directories} directories: find one with `find MOUNTPOINT -inum {example}`"
