"""What the long-running processes of a machine that has joined do for its files, beside their work."""

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.method import Nothing
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages.roster import GET_REVOKED, REVOCATION_MS
from shoalfs.process.machine_files import MachineFiles
from shoalfs.process.shared_timer import next_period
from shoalfs.transport.rpc.service import Service

log: Final = logging.getLogger("shoal.mds.machine_upkeep")

Serve = Callable[..., Awaitable[Any]]


def with_upkeep(serve: Serve, files: MachineFiles | None) -> Serve:
    """Wrap ``serve`` (see process/daemon.py) so that the machine's certificate, if any, is renewed while it runs."""
    if files is None:
        return serve
    from shoalfs.mds.client import renewal  # cryptography takes a tenth of a second to load

    async def both(*, task_status: trio.TaskStatus[Any]) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(renewal.run, files)
            await serve(task_status=task_status)
            nursery.cancel_scope.cancel()

    return both


async def follow_revocations(
    files: MachineFiles,
    leader: LeaderFinder,
    service: Service,
    has_filesystems: trio.Event,
    *,
    task_status: trio.TaskStatus[None],
) -> None:
    """Have ``service`` refuse revoked certificates, until cancelled. While no leader answers, the last list received
    stays in force, also across a restart. ``has_filesystems`` is set when the cluster has several. Raises
    UserError if the saved list cannot be read."""
    stored = frozenset(files.read_lines(files.revoked))
    service.revoke(stored)
    task_status.started()
    is_failing = False
    while True:
        try:
            revoked = await leader.ask(GET_REVOKED, Nothing())
            service.revoke(revoked.peers)
            if revoked.has_filesystems:
                has_filesystems.set()
            if service.revoked != stored:
                await trio.to_thread.run_sync(files.write_lines, files.revoked, sorted(service.revoked))
                stored = service.revoked
        except (ShoalError, OSError) as error:
            if not is_failing:
                log.warning("cannot follow which certificates are revoked, trying again: %s", error)
            is_failing = True
        else:
            is_failing = False
        await next_period(REVOCATION_MS / 1000)
