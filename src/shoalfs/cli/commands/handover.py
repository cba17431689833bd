"""`shoal handover`."""

import os
import signal
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.options import StateOption
from shoalfs.fs.holder import status
from shoalfs.host import mountpoint, processes, usable_mounts
from shoalfs.host.kernel_limits import NO_HOLDER, limits_of
from shoalfs.host.state_dir import StateDir
from shoalfs.process.interpreter import installed_python
from shoalfs.process.progress import say

_TIMEOUT_S: Final = 180.0
_POLL_S: Final = 0.02


def handover(
    mnt: Annotated[str, typer.Argument(metavar="MNT", help="The mount point.")],
    state: StateOption = None,
) -> None:
    """Hand a mount over to the release of this command, without unmounting it. Programs only see a pause."""
    point = mountpoint.absolute(mnt)
    usable_mounts.check_own("handover", point)
    paths, python = [status.path_of(path) for path in StateDir(state).session_files(point)], installed_python()
    path = next((path for path in paths if _status([path])), "")
    if not path or (before := _status([path])) is None or not before.programs_go_on:
        remedy = "give the --state that it was mounted with; if it is of 0.10.0 and lacks -o holder, mount it again"
        if NO_HOLDER in limits_of(release := os.uname().release):
            remedy = f"unmount it and mount it again: a handover needs Linux {NO_HOLDER.before}, and this is {release}"
        raise UserError(f"handover: {point}: no supervisor keeps it mounted: {remedy}")
    with status.offering(path, python):
        processes.send(before.identity, signal.SIGUSR2)
        now = _wait(point, paths, before)
    if now.refusal:
        raise ShoalError(f"handover: {point}: the mount continues unchanged: {now.refusal}")
    # A supervisor of 0.10.0 takes no offer, and executes its own interpreter.
    running = os.fsdecode(Path(f"/proc/{now.identity.pid}/cmdline").read_bytes().partition(b"\0")[0])
    if not os.path.samefile(os.path.dirname(running), os.path.dirname(python)):
        raise ShoalError(
            f"handover: {point}: its supervisor is too old to change its environment, and still runs {running}: "
            "install this release there and repeat the command, or unmount it and mount it again"
        )
    say(f"handed over {point}  pid {now.server}" + (now.release and f"  release {now.release}"))


def _wait(point: str, paths: list[str], before: status.Status) -> status.Status:
    """The status once the handover has ended, or was refused. Raises ShoalError."""
    deadline = time.monotonic() + _TIMEOUT_S
    while (now := _status(paths)) is None or now.handovers == before.handovers:
        if not processes.is_running(before.identity):
            raise ShoalError(f"handover: {point}: its supervisor has ended: read the mount's log")
        if time.monotonic() > deadline:
            raise ShoalError(f"handover: {point}: not done after {_TIMEOUT_S:g} s: read the mount's log")
        time.sleep(_POLL_S)
    return now


def _status(paths: list[str]) -> status.Status | None:
    """Return the status of the supervisor that runs.

    The new release may write it to another of these places than the old one did.
    """
    return next((found for found in map(status.read, paths) if found and processes.is_running(found.identity)), None)
