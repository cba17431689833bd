"""`shoal down`: unmounts and stops the cluster of this machine; with --purge, removes it.

It ends the mounts first, then the chunkservers, then the metadata service, because the dirty bytes of a mount need the
servers. If a mount is in use or cannot commit, the command fails before it has stopped any server.
"""

import os
import signal
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.cli.options import StateOption
from shoalfs.fs.holder import status
from shoalfs.host import mountinfo, processes, unmounting, usable_mounts
from shoalfs.host.state_dir import KINDS, RunRecord, StateDir
from shoalfs.process.progress import say

STOP_S: Final = 10.0
_FORCE_BY: Final = "run `shoal down --force`"


def down(
    state: StateOption = None,
    purge: Annotated[bool, typer.Option("--purge", help="Delete the cluster and all its files.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --purge: do not ask for confirmation.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Stop even if a mount cannot commit its changes.")] = False,
) -> None:
    """Unmount and stop the cluster of this machine. Exit code 1 if changes cannot be committed, or were lost."""
    directory = StateDir(state)
    if directory.cluster is None:
        for mount in usable_mounts.without_access() if state is None else ():
            usable_mounts.check_own("down", mount.point)
        raise UserError(f"state: {directory.path}: no cluster in this directory: name its directory with --state")
    if purge and not yes:
        _confirm_purge(directory)
    with directory.locked():
        if purge:
            _stop(directory, force=True)  # all files are given up anyway
            _purge(directory)
        else:
            stop_all(directory, force=force)


def stop_all(directory: StateDir, *, force: bool = False) -> None:
    """Stop every process of the cluster, in order. Raises ShoalError if a mount of it is in use or cannot commit, and
    afterwards if one has lost something."""
    unmounting.fail_if_lost(_stop(directory, force=force))


def _stop(directory: StateDir, *, force: bool) -> list[str]:
    """Unmount and stop the cluster. Returns the mounts that have lost something."""
    sockets, mounts = f"unix:{directory.at('sock')}/", [one for one in mountinfo.mounts() if one.is_shoal]
    ours = [one for one in mounts if any(address.startswith(sockets) for address in one.mds)]
    lossy = _check_detached(directory, mounts, force=force)
    lossy += unmounting.unmount_all(ours, directory, force=force, force_by=_FORCE_BY)
    for record in directory.records():
        if record.kind == "mount" and (loss := end_mount(directory, record, force=force)):
            say(loss)
            lossy.append(record.point)
    stop_servers(directory)
    return lossy


def _check_detached(directory: StateDir, mounts: list[mountinfo.Mount], *, force: bool) -> list[str]:
    """Check the mounts that were detached and may still run.

    After `umount -l` or `fusermount3 -u`, a process may still need the servers, and only its note shows that. Returns
    the names of those that have lost something, or will. Raises ShoalError.
    """
    visible = {directory.session_file(one.point) for one in mounts}
    paths = set(map(str, Path(directory.at("run")).glob("*.session"))) - visible
    lossy = []
    for path in list(filter(unmounting.is_running, sorted(paths))):
        if loss := unmounting.wait_detached(path):
            name = Path(path).stem
            if unmounting.MAY_BE_LOST in loss and unmounting.is_running(path) and not force:
                raise ShoalError(
                    f"{name}: unmounted, but its process has changes that are not committed: {unmounting.REMEDY}, or "
                    f"{_FORCE_BY} to give them up"
                )
            say(f"{name}: {loss}")
            lossy.append(name)
    return lossy


def end_mount(directory: StateDir, record: RunRecord, *, force: bool = False) -> str:
    """End the process of a mount that is unmounted here. Unless forced, it is not killed while it commits. Returns a
    line about what it has lost."""
    sessions = directory.session_files(record.point)
    held = next((one for one in map(status.read, map(status.path_of, sessions)) if one is not None), None)
    held = held if held is not None and held.identity == record.process else None
    if not force and processes.is_running(record.process):
        is_ending = held.stopping if held else not processes.handles(record.process.pid, signal.SIGTERM)
        if not is_ending:  # a second signal would kill it
            processes.send(record.process, signal.SIGTERM)
        while not processes.wait_end(record.process, unmounting.FLUSH_S):
            if not any(map(unmounting.is_committing, sessions)):
                unmounting.note_loss(sessions[0], unmounting.MAY_BE_LOST)  # it hangs, and cannot say so
                break
            say(f"{record.point}: unmounted, and still committing what was written")
    server = None if held is None else status.running_server(held)
    processes.stop(record.process, STOP_S)
    if server is not None and processes.send(server, signal.SIGKILL):  # it would outlast a supervisor that was killed
        processes.wait_end(server, STOP_S)
    return unmounting.outcome(record.point, sessions)


def stop_servers(directory: StateDir, spare: Collection[str] = ()) -> None:
    """Stop every process except those in ``spare``, mounts first."""
    for kind in reversed(KINDS):
        for record in [record for record in directory.records() if record.kind == kind and record.name not in spare]:
            if kind != "mount":
                ended = processes.stop(record.process, STOP_S)
                say(f"stopped {record.name}" if ended else f"{record.name} was not running")
            elif loss := end_mount(directory, record):
                say(loss)
            directory.remove_record(record.name)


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
