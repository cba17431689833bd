"""Makes this machine's servers those that the table of filesystems names.

The *follower* does that for each change of the table. It runs only on the servers of a cluster with several
filesystems. It starts a server once: restarts are up to systemd, and a server that an operator has stopped stays so.
Data is deleted only for a record that says REMOVED, and never because a record is missing.
"""

import glob
import logging
import os
import pwd
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import Filesystem, Filesystems, Stage
from shoalfs.cli.cluster import disks
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.cluster.services import FOLLOWER, KINDS
from shoalfs.host.connection import carriers_of
from shoalfs.mds.client import filesystems
from shoalfs.process import filesystem_config
from shoalfs.process.progress import say

log: Final = logging.getLogger("shoal.filesystems")

_AGAIN_S: Final = 5.0


def start_all(local: Installation) -> None:
    """Start the servers of all further filesystems, and the follower. A filesystem that fails holds up no other.

    Raises ShoalError.
    """
    failures = []
    for name in filesystem_config.known(local.files).ready if local.is_server else ():
        try:
            own = local.of(name)
            own.services.update(own.kinds())
            settle(local, name)
        except (ShoalError, UserError, OSError) as error:
            failures.append(f"filesystem {name}: {error}")
    local.start_follower()
    if failures:
        raise ShoalError("; ".join(failures))


def settle(local: Installation, name: str) -> None:
    """Start and remove this machine's servers of one name, by the table. Raises ShoalError, UserError, OSError."""
    table, own = filesystem_config.known(local.files), local.of(name)
    record = table.further.get(name)
    for removed in (one for one in table.records if one.name == name and one.stage is Stage.REMOVED):
        if (paths := list(_paths_of(local, removed))) or record is None:
            own.services.uninstall(KINDS)
            for directory in (one for one in own_targets(local, removed) if one not in paths):
                _delete(local, _content_of(directory))  # it may be a mount point
            _delete(local, paths)
    if record is None:
        return
    if record.is_founded_by(local.machine):
        start(own, ["mds"])
        ready = record.changed(stage=Stage.READY)
        trio.run(filesystems.publish, local.files, carriers_of(local.load()), ready)
    elif record.stage is Stage.READY:
        if "mds" in own.written() and "mds" not in own.kinds():
            _retire_node(own)
        start(own, own.kinds()[::-1])  # a node that joins may take long, and the chunkserver does not wait for it


def start(own: Installation, kinds: list[str]) -> None:
    """Start these servers, after installing their services if those are missing."""
    if kinds:
        if not own.services.is_installed(kinds):
            own.services.install(kinds, ())
        own.services.start(kinds)


def _retire_node(own: Installation) -> None:
    """The node has left its group. Its store is put aside, so that this machine could join again."""
    directory = own.load().mds.data_dir
    if own.services.is_installed(["mds"]):
        own.services.uninstall(["mds"])
    if os.path.lexists(directory):
        aside = f"{directory}.left-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        _as_servers(own, "mv", "-T", "--", directory, aside)
        say(f"this machine's node of {own.filesystem} has left its group: remove {aside}")


def _paths_of(local: Installation, record: Filesystem) -> Iterator[str]:
    """What this machine has of the filesystem, except for its dumps."""
    config = local.load()
    server, added = config.chunkserver, config.chunkserver.added_targets
    above = [config.mds.data_dir] if "mds" in local.written() else []
    above += [*(target.path for target in server.targets), *disks.added_in(added)]
    lists = [f"{added}.{os.path.basename(record.folder)}{end}" for end in ("", ".places") if added]
    folders = [os.path.join(directory, record.folder) for directory in above]
    aside = sorted(glob.glob(f"{glob.escape(os.path.join(config.mds.data_dir, record.folder))}.left-*"))
    return filter(os.path.lexists, [*folders, *aside, *lists])


def own_targets(local: Installation, record: Filesystem) -> list[str]:
    """The directories of all targets that the filesystem has on this machine, also of those that it has alone."""
    added, found = local.load().chunkserver.added_targets, []
    for path in disks.added_in(f"{added}.{os.path.basename(record.folder)}") if added else ():
        with suppress(UserError, OSError):  # what cannot be identified stays
            if not os.path.islink(path) and disks.is_target_of(path, bytes.fromhex(record.id)):
                found.append(path)
    return found


def _content_of(target: str) -> list[str]:
    """The file that identifies it comes last, so that an interrupted deletion goes on."""
    names = sorted(set(os.listdir(target)) - {"lost+found"}, key=lambda name: name == "target.json")
    return [os.path.join(target, name) for name in names]


def _delete(local: Installation, paths: list[str]) -> None:
    """The chunks go first. Without their target's note they would lower the shares of the other filesystems."""
    if paths:
        chunks = [f"{path}/segments" for path in paths if os.path.isdir(path)]
        _as_servers(local, "rm", "-rf", "--one-file-system", "--", *chunks, *paths)
        say(f"removed {', '.join(paths)}")


def _as_servers(local: Installation, *command: str) -> None:
    """Run a command with the servers' rights: they can put links into their directories. Raises ShoalError."""
    uid = local.files.directory.stat().st_uid
    if uid != os.geteuid():
        user = (f"--reuid={uid}", f"--regid={pwd.getpwuid(uid).pw_gid}", "--clear-groups")
        command = ("setpriv", *user, *command)
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ShoalError(done.stderr.strip().partition("\n")[0])


def stop_all(local: Installation, *, uninstalls: bool = False) -> None:
    """Stop the follower and the servers of all further filesystems. Raises ShoalError, UserError, OSError."""
    if local.is_server:
        table = filesystem_config.known(local.files)
        names = dict.fromkeys(one.name for one in table.records)
        for own, kinds in [(local, (FOLLOWER,)), *((local.of(name), KINDS) for name in names)]:
            (own.services.uninstall if uninstalls else own.services.stop)(kinds)


async def follow(local: Installation, *, task_status: trio.TaskStatus[None]) -> None:
    """Be the follower, until cancelled. A filesystem that is stuck holds up no other. Raises UserError."""
    wanted: dict[str, object] = {}  # for each name, what this machine's servers depend on
    busy: set[str] = set()
    machine = local.machine

    async def keep_up(name: str) -> None:
        done, last_error = None, ""
        while (begun := wanted[name]) != done:
            try:
                await trio.to_thread.run_sync(settle, local, name, abandon_on_cancel=True)
            except (ShoalError, UserError, OSError) as error:
                if str(error) != last_error:
                    log.error("filesystem %s: trying again: %s", name, error)
                last_error = str(error)
                await trio.sleep(_AGAIN_S)
            else:
                done = begun
        busy.remove(name)

    def apply(table: Filesystems) -> None:
        for name in {one.name for one in table.records}:
            before = wanted.get(name)
            wanted[name] = [(one.id, one.stage, machine in one.machines) for one in table.records if one.name == name]
            if wanted[name] != before and name not in busy:
                busy.add(name)
                nursery.start_soon(keep_up, name)

    async with trio.open_nursery() as nursery:
        await filesystems.follow(local.files, carriers_of(local.load()), apply, task_status=task_status)
