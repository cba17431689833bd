"""`shoal cluster restore`: replaces the metadata of this machine by a dump, or by that of a restored machine.

The dump is loaded completely before anything else changes. The previous metadata is moved to a folder in its
directory, and never deleted. All of that is done with the servers' rights. An interrupted command can be repeated.
"""

import os
import shutil
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import trio

from shoalfs.base.errors import PeerUnreachable, ShoalError, UserError
from shoalfs.base.filesystems import FIRST, FOLDER
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.commands import raft
from shoalfs.cli.commands.mds import server_options
from shoalfs.cli.filesystems import changing, servers
from shoalfs.host.connection import call, locate
from shoalfs.mds.backup import restore
from shoalfs.mds.messages.membership import GroupStatus
from shoalfs.mds.server import founders_of
from shoalfs.mds.snapshot.install import STORE
from shoalfs.process.new_file import sync_directory
from shoalfs.process.progress import say

_LOADED: Final = "restoring"
_FORMER: Final = "before-restore-"


def from_dump(local: Installation, dump: BinaryIO) -> None:
    """Replace this machine's metadata by a dump. A further filesystem that has no node here gets its only one.

    Raises UserError, ShoalError, StorageFailed, OSError.
    """
    is_moving = bool(local.filesystem) and "mds" in local.written() and "mds" not in local.kinds()
    if running := _other_nodes(local, may_lack_node=is_moving):
        stop = f"shoal cluster stop --force{f' --filesystem {local.filesystem}' if local.filesystem else ''}"
        raise UserError(f"a metadata node runs at {', '.join(running)}: first run `{stop}` there")
    if is_moving:
        trio.run(changing.table_of, local.of(FIRST))  # nothing changes unless the first filesystem answers
    options, directory = server_options(local.load()), _prepare(local)
    loaded = directory / _LOADED
    with local.services.as_servers():
        if loaded.exists():
            shutil.rmtree(loaded)
        try:
            header = restore.load(dump, loaded, options.cluster_id, founders_of(options))
        except UserError:
            shutil.rmtree(loaded)
            raise
    local.services.stop(["mds"])
    with local.services.as_servers():
        _put_aside(directory)
        (loaded / STORE).rename(directory / STORE)
        loaded.rmdir()
        sync_directory(directory)
    say(f"{directory} holds the metadata as of entry {header.index}")
    if is_moving:  # only now, or the follower would start a node without the store
        trio.run(changing.replace_machines, local.of(FIRST), local.filesystem, local.machine)
        local.services.install(local.kinds(), ())
    _start(local)


def rejoin(local: Installation) -> None:
    """Let this metadata node join the restored one again. Raises as :func:`from_dump`."""
    running, own = _other_nodes(local), local.load().mds.listen
    if not running:
        raise UserError("no other metadata node runs: first run `shoal cluster restore FILE` on one of them")
    for member in (member for status in running.values() for member in status.members.members):
        if member.client_address == own:
            raise UserError(
                f"this machine is node {member.node} of the running group: run `shoal cluster start`; if its "
                f"metadata is lost, first run `shoal mds leave {member.node}`"
            )
    directory = _prepare(local)
    local.services.stop(["mds"])
    with local.services.as_servers():
        _put_aside(directory)
    _start(local)


def _start(restored: Installation) -> None:
    """Start this machine's servers. Another filesystem that has lost its metadata, too, waits for its own restore."""
    restored.services.start(restored.kinds())
    first = restored.of(FIRST)
    others = [one for one in (first, *first.further()) if one.filesystem != restored.filesystem]
    lost = [one for one in others if "mds" in one.kinds() and not _has_store(one)]
    for one in others:
        name = one.filesystem or FIRST
        if one in lost:
            remedy = f"`shoal cluster restore FILE --filesystem {name}`, or `shoal cluster start` if it runs elsewhere"
            say(f"{name} has no metadata here, and stays stopped: run {remedy}")
            continue
        try:
            servers.start(one, one.kinds())
        except (ShoalError, UserError, OSError) as error:
            say(f"{name} does not start: {error}; then run `shoal cluster start`")
    if others and not lost:
        first.start_follower()


def _has_store(local: Installation) -> bool:
    return os.path.exists(os.path.join(local.load().mds.data_dir, STORE))


def check_has_metadata(local: Installation) -> None:
    """Raise UserError if this machine's node would begin an empty filesystem: it has no metadata, and knows of no node
    to copy them from.
    """
    config = local.load()
    is_alone = "mds" in local.kinds() and set(config.mount.mds) <= {config.mds.listen}
    if is_alone and not _has_store(local):
        raise UserError(f"{config.mds.data_dir} has no metadata: mount its disk, or run `shoal cluster restore`")


def _other_nodes(local: Installation, *, may_lack_node: bool = False) -> dict[str, GroupStatus]:
    """Return the other metadata nodes that answer, by address. Raises UserError if this is no metadata machine."""
    if "mds" not in local.kinds() and not may_lack_node:
        if local.filesystem and "mds" in local.written():
            remedy = f"add one with `shoal filesystem set {local.filesystem} --on NODE,...`"
            raise UserError(f"this machine has no metadata node of {local.filesystem}: {remedy}")
        raise UserError(f"{local.config} has no metadata node: run this on a metadata machine")
    reach, found = locate(None, local.config, None), {}
    for address in sorted(set(reach.mds) - {local.load().mds.listen}):
        with suppress(PeerUnreachable):
            if (status := call(reach, partial(raft.ask_one, address=address))) is not None:
                found[address] = status
    return found


def _prepare(local: Installation) -> Path:
    """Install what a reinstalled machine lacks. Returns the directory of the metadata."""
    if local.filesystem:
        with local.services.as_servers():
            os.makedirs(local.load().mds.data_dir, mode=0o700, exist_ok=True)
        local.services.install(local.kinds(), ())
    else:
        local.make_data_dir()
        local.install()
    return Path(local.load().mds.data_dir)


def _put_aside(directory: Path) -> None:
    """The store goes last: a node refuses to start with a store and no log."""
    names = [name for name in os.listdir(directory) if not name.startswith((_LOADED, _FORMER, "lost+found", FOLDER))]
    if not names:
        return
    former = max(directory.glob(f"{_FORMER}*/"), default=None)
    if former is None or not {STORE, *names}.isdisjoint(os.listdir(former)):  # else continue an interrupted call
        former = directory / f"{_FORMER}{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
        former.mkdir(mode=0o700)
    for name in sorted(names, key=lambda name: name == STORE):
        (directory / name).rename(former / name)
    sync_directory(former)
    sync_directory(directory)
    say(f"the previous metadata is in {former}: remove it after you have checked the result")
