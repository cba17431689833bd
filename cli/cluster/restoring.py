"""`shoal cluster restore`: replaces the metadata of this machine by a dump, or by those of the machine that has one.

The dump is loaded completely before anything else changes. The former metadata are moved to a folder in their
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


def from_dump(place: Installation, dump: BinaryIO) -> None:
    """Raises UserError, ShoalError, StorageFailed, OSError."""
    if running := _other_nodes(place):
        raise UserError(f"a metadata node runs at {', '.join(running)}: first run `shoal cluster stop` there")
    options, directory = server_options(place.load()), _prepare(place)
    loaded = directory / _LOADED
    with place.services.as_servers():
        if loaded.exists():
            shutil.rmtree(loaded)
        try:
            header = restore.load(dump, loaded, options.cluster_id, founders_of(options))
        except UserError:
            shutil.rmtree(loaded)
            raise
    place.services.stop(["mds"])
    with place.services.as_servers():
        _put_aside(directory)
        (loaded / STORE).rename(directory / STORE)
        loaded.rmdir()
        sync_directory(directory)
    say(f"{directory} holds the metadata as of entry {header.index}")
    place.services.start(place.kinds())


def rejoin(place: Installation) -> None:
    """Raises as :func:`from_dump`."""
    running, own = _other_nodes(place), place.load().mds.listen
    if not running:
        raise UserError("no other metadata node runs: first run `shoal cluster restore FILE` on one of them")
    for member in (member for status in running.values() for member in status.members.members):
        if member.client_address == own:
            raise UserError(
                f"this machine is node {member.node} of the group that runs: `shoal cluster start`; if its metadata "
                f"are lost, first `shoal mds leave {member.node}`"
            )
    directory = _prepare(place)
    place.services.stop(["mds"])
    with place.services.as_servers():
        _put_aside(directory)
    place.services.start(place.kinds())


def check_has_metadata(place: Installation) -> None:
    """Raises UserError if this machine's node would begin an empty filesystem: it has no metadata, and knows of no node
    to copy them from."""
    config = place.load()
    is_alone = "mds" in place.kinds() and set(config.mount.mds) <= {config.mds.listen}
    if is_alone and not os.path.exists(os.path.join(config.mds.data_dir, STORE)):
        raise UserError(f"{config.mds.data_dir} has no metadata: mount its disk, or `shoal cluster restore FILE`")


def _other_nodes(place: Installation) -> dict[str, GroupStatus]:
    """Those that answer, by address. Raises UserError if this is no metadata machine."""
    if "mds" not in place.kinds():
        raise UserError(f"{place.config} has no metadata node: run this on a machine of the role metadata")
    reach, found = locate(None, place.config, None), {}
    for address in sorted(set(reach.mds) - {place.load().mds.listen}):
        with suppress(PeerUnreachable):
            if (status := call(reach, partial(raft.ask_one, address=address))) is not None:
                found[address] = status
    return found


def _prepare(place: Installation) -> Path:
    """Install what a reinstalled machine lacks. Returns the directory of the metadata."""
    place.make_data_dir()
    place.install()
    return Path(place.load().mds.data_dir)


def _put_aside(directory: Path) -> None:
    """The store goes last: a node refuses to start with a store and no log."""
    names = [name for name in os.listdir(directory) if not name.startswith((_LOADED, _FORMER, "lost+found"))]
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
    say(f"the former metadata are in {former}: remove that when all is well")
