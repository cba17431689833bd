"""`shoal handover`."""

import os
import signal
import time
from typing import Annotated, Final

import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.options import StateOption
from shoalfs.fs.holder import status
from shoalfs.host import mountpoint, processes, usable_mounts
from shoalfs.host.kernel_limits import NO_HOLDER, limits_of
from shoalfs.host.state_dir import StateDir
from shoalfs.process.progress import say

_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.02


def handover(
    mnt: Annotated[str, typer.Argument(metavar="MNT", help="Mount point of a mount that was started with -o holder.")],
    state: StateOption = None,
) -> None:
    """Hand a mount over to the installed release, without unmounting it. Programs only see a pause."""
    point = mountpoint.absolute(mnt)
    usable_mounts.check_own("handover", point)
    paths = [status.path_of(path) for path in StateDir(state).session_files(point)]
    before = _status(paths)
    if before is None or not before.programs_go_on or not processes.send(before.identity, signal.SIGUSR2):
        remedy = "mount it with -o holder, and give the same --state here"
        if NO_HOLDER in limits_of(release := os.uname().release):
            remedy = f"unmount it and mount it again: a holder needs Linux {NO_HOLDER.before}, and this is {release}"
        raise UserError(f"handover: {point}: no holder keeps it mounted: {remedy}")
    deadline = time.monotonic() + _TIMEOUT_S
    while (now := _status(paths)) is None or now.handovers == before.handovers:
        if not processes.is_running(before.identity):
            raise ShoalError(f"handover: {point}: its holder has ended: read the mount's log")
        if time.monotonic() > deadline:
            raise ShoalError(f"handover: {point}: not done after {_TIMEOUT_S:g} s: read the mount's log")
        time.sleep(_POLL_S)
    if now.refusal:
        raise ShoalError(f"handover: {point}: the mount continues unchanged: {now.refusal}")
    say(f"handed over {point}  pid {now.server}")


def _status(paths: list[str]) -> status.Status | None:
    """Return the status of the holder that runs.

    The new release may write it to another of these places than the old one did.
    """
    return next((found for found in map(status.read, paths) if found and processes.is_running(found.identity)), None)
