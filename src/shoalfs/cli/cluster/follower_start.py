"""Without systemd, one of the first filesystem's servers starts the follower when the cluster gets a second one."""

import logging
import os
from typing import Annotated, Any, Final

import trio
import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.cluster.services import FOLLOWER, FOLLOWER_OPTION, Background
from shoalfs.host import filesystems
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.client.filesystems import PERIOD_S
from shoalfs.mds.client.machine_upkeep import Serve
from shoalfs.process.shared_timer import next_period

log: Final = logging.getLogger("shoal.filesystems")

FollowerOption = Annotated[str | None, typer.Option(FOLLOWER_OPTION, hidden=True)]


def with_follower(serve: Serve, config: str | None, state: str | None) -> Serve:
    """Wrap ``serve`` (see process/daemon.py). ``state``: the directory that records the follower; None: no follower
    is started."""
    if config is None or state is None or filesystems.has_several(config):
        return serve
    services = Background(os.path.abspath(config), StateDir(state))

    async def start_when_needed() -> None:
        while not filesystems.has_several(config):
            await next_period(PERIOD_S)
        try:
            await trio.to_thread.run_sync(services.start, [FOLLOWER], abandon_on_cancel=True)
        except (ShoalError, UserError, OSError) as error:
            log.error("the servers of further filesystems are not started: run `shoal cluster start`: %s", error)

    async def both(*, task_status: trio.TaskStatus[Any]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_when_needed)
            await serve(task_status=task_status)
            nursery.cancel_scope.cancel()

    return both
