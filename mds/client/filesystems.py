"""Keeps a machine's copy of the table of filesystems current (`base/filesystems.py`).

The processes of a machine share the copy. Its time says when one of them last asked the first filesystem, and the
others ask only if that is a while ago. So none depends on another, and the leader gets about one request a second from
each server, however many filesystems it has. While the first filesystem does not answer, the copy stays in force.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Never

import trio
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import Filesystem, Filesystems, Stage
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.client.roster import open_roster, single_error
from shoalfs.mds.messages import CLIENT
from shoalfs.mds.messages.roster import GET_FILESYSTEMS, REVOCATION_MS, GetFilesystems
from shoalfs.process import filesystem_config
from shoalfs.process.machine_files import MachineFiles
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import Network, open_network
from shoalfs.transport.wire.session import Hello

log: Final = logging.getLogger("shoal.mds.filesystems")

PERIOD_S: Final = REVOCATION_MS / 1000
_AWAY_S: Final = 5.0  # between two requests of a machine whose clients wait for a further filesystem
_LEADER_MS: Final = 3_000
_HELLO: Final = Hello(role=CLIENT, name="filesystems")


async def fetch(files: MachineFiles, carriers: Carriers) -> Filesystems:
    """Ask the first filesystem, and return the table. A cluster with only one leaves no copy.

    Raises ShoalError, UserError, OSError.
    """
    with single_error():
        async with open_network(carriers, _HELLO) as network:
            return await _ask(files, carriers, first_leader(files, network))


def first_leader(files: MachineFiles, network: Network) -> LeaderFinder:
    """Finds the leader of the first filesystem. ``network`` must accept its id. Raises UserError."""
    return LeaderFinder(network, files.read_lines(files.nodes), _LEADER_MS)


async def _ask(files: MachineFiles, carriers: Carriers, leader: LeaderFinder) -> Filesystems:
    before = filesystem_config.known(files)
    received = (await leader.ask(GET_FILESYSTEMS, GetFilesystems(before.version))).table
    if received is None:
        os.utime(files.filesystems, follow_symlinks=False)
        return before
    table = filesystem_config.known(files).updated(received)
    lacking = table.newer_than(received) if files.authority_key.exists() else []
    if table.records or files.has_filesystems:
        kept = replace(table, version=b"") if lacking else table  # without a version, the next request tries again
        await trio.to_thread.run_sync(filesystem_config.keep, files, kept)
    for record in lacking:
        log.warning("the roster lacks the newest record of the filesystem %s: storing it again", record.name)
        await publish(files, carriers, record)
    return table


async def find_nodes(
    files: MachineFiles, carriers: Carriers, filesystem_id: bytes, on_removed: Callable[[], None]
) -> list[str]:
    """Where a further filesystem has its nodes now, for a client whose leader is away. It raises nothing."""
    with suppress(ShoalError, UserError, OSError):
        if filesystem_config.age_s(files) >= _AWAY_S:
            await fetch(files, carriers)
    with suppress(UserError):
        table = filesystem_config.known(files)
        for record in (one for one in table.records if one.id == filesystem_id.hex()):
            if record.stage is not Stage.REMOVED:
                return filesystem_config.nodes_of(table, record)
            on_removed()
    return []


async def publish(files: MachineFiles, carriers: Carriers, record: Filesystem) -> None:
    """Store a record in the roster, unless that has a newer one. Raises ShoalError, UserError."""
    async with open_roster(carriers, files.read_lines(files.nodes), b"", _HELLO.name) as roster:
        stored = (await roster.read()).filesystems.get(str(record.number))
        if stored is None or (stored.id == record.id and record.replaces(stored)):
            await roster.put(str(record.number), record, is_new=stored is None)


async def follow(
    files: MachineFiles,
    carriers: Carriers,
    apply: Callable[[Filesystems], None],
    is_wanted: Callable[[], bool] = lambda: True,
    period_s: float = PERIOD_S,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> Never:
    """Call ``apply`` with this machine's copy, and again after each change, until cancelled.

    Without a copy nothing is asked until ``is_wanted``. Raises UserError if the copy cannot be read at the start.
    """
    table = filesystem_config.known(files)
    apply(table)
    task_status.started()
    while not (is_wanted() or files.has_filesystems):
        await next_period(period_s)
    async with open_network(carriers, _HELLO) as network, trio.open_nursery() as nursery:
        nursery.start_soon(_keep_current, files, carriers, partial(first_leader, files, network), period_s)
        seen = b""
        while True:
            with suppress(UserError):  # the other task logs it
                if (content := files.read(files.filesystems)) != seen:
                    apply(filesystem_config.known(files))
                    seen = content
            await next_period(PERIOD_S / 2)
    raise AssertionError("it ends by being cancelled")


async def _keep_current(
    files: MachineFiles, carriers: Carriers, new_finder: Callable[[], LeaderFinder], period_s: float
) -> None:
    leader, is_failing = None, False
    while True:
        try:
            if filesystem_config.age_s(files) >= period_s * 0.9:
                leader = leader or new_finder()
                await _ask(files, carriers, leader)
        except (ShoalError, UserError, OSError) as error:
            if not is_failing:
                log.warning("cannot follow the table of filesystems, the last one stays in force: %s", error)
            leader, is_failing = None, True  # the nodes may be others by now
        else:
            is_failing = False
        await trio.sleep(period_s)
