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

from shoalfs.base.errors import PeerUnreachable, UserError
from shoalfs.base.filesystems import FOLDER
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.commands import raft
from shoalfs.cli.commands.mds import server_options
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
    """Replace this machine's metadata by a dump. Raises UserError, ShoalError, StorageFailed, OSError."""
    if running := _other_nodes(local):
        raise UserError(f"a metadata node runs at {', '.join(running)}: first run `shoal cluster stop --force` there")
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
    local.services.start(local.kinds())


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
    local.services.start(local.kinds())


def check_has_metadata(local: Installation) -> None:
    """Raise UserError if this machine's node would begin an empty filesystem: it has no metadata, and knows of no node
    to copy them from.
    """
    config = local.load()
    is_alone = "mds" in local.kinds() and set(config.mount.mds) <= {config.mds.listen}
    if is_alone and not os.path.exists(os.path.join(config.mds.data_dir, STORE)):
        raise UserError(f"{config.mds.data_dir} has no metadata: mount its disk, or run `shoal cluster restore`")


def _other_nodes(local: Installation) -> dict[str, GroupStatus]:
    """Return the other metadata nodes that answer, by address. Raises UserError if this is no metadata machine."""
    if "mds" not in local.kinds():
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
