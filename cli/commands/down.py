"""`shoal down`: unmounts and stops the cluster of this machine; with --purge, removes it.

It ends the mounts first, then the chunkservers, then the metadata service, because the dirty bytes of a mount need the
servers. If a mount is in use, the command fails before it has stopped anything.
"""

import os
import sys
from collections.abc import Collection
from contextlib import suppress
from typing import Annotated, Final

import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.options import StateOption
from shoalfs.host import mountinfo, processes, unmounting
from shoalfs.host.state_dir import KINDS, StateDir
from shoalfs.process.progress import say

STOP_S: Final = 10.0


def down(
    state: StateOption = None,
    purge: Annotated[bool, typer.Option("--purge", help="Delete the cluster and all its files.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --purge: do not ask for confirmation.")] = False,
) -> None:
    """Unmount and stop the cluster of this machine."""
    directory = StateDir(state)
    if directory.cluster is None:
        raise UserError(f"state: {directory.path}: no cluster in this directory: name its directory with --state")
    if purge and not yes:
        _confirm_purge(directory)
    with directory.locked():
        stop_all(directory)
        if purge:
            _purge(directory)


def stop_all(directory: StateDir) -> None:
    """Stop every process of the cluster, in order. Raises ShoalError if a mount of it is in use."""
    _unmount_all(directory)
    stop_servers(directory)


def stop_servers(directory: StateDir, spare: Collection[str] = ()) -> None:
    """Stop every process except those in ``spare``, mounts first."""
    for kind in reversed(KINDS):
        for record in [record for record in directory.records() if record.kind == kind and record.name not in spare]:
            # The mount's process has committed already, unless it hangs or is also mounted elsewhere.
            ended = processes.stop(record.process, STOP_S)
            directory.remove_record(record.name)
            if kind != "mount":  # that one ends because it was unmounted
                say(f"stopped {record.name}" if ended else f"{record.name} was not running")


def _unmount_all(directory: StateDir) -> None:
    """Unmount every mount of this cluster, also those made by `shoal mount`."""
    sockets = f"unix:{directory.at('sock')}/"
    for mount in reversed(mountinfo.mounts()):
        if mount.is_shoal and any(address.startswith(sockets) for address in mount.mds):
            unmounting.unmount_or_detach(mount, directory)


def _confirm_purge(directory: StateDir) -> None:
    if not sys.stdin.isatty():
        raise UserError(f"--purge: {directory.path}: removes all files of the cluster: add --yes to confirm")
    typer.confirm(f"Remove all files of the cluster in {directory.path}?", abort=True, err=True)


def _purge(directory: StateDir) -> None:
    made = directory.cluster
    directory.purge()
    say(f"removed {directory.path}")
    for point in () if made is None else made.made_points:
        with suppress(OSError):  # it no longer exists, or is not empty
            os.rmdir(point)
            say(f"removed {point}")
