"""`shoal cluster leave`: removes a cluster's mounts, services, keys and configuration from this machine.

The configuration is removed last, except for the keys' directory, so a command that was interrupted can be repeated.
"""

import glob
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from shoalfs.base.errors import NotAllowed, PeerUnreachable, ShoalError, UserError
from shoalfs.cli.cluster import disks
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.filesystems import servers
from shoalfs.host import joined, mount_helper_link, mountinfo, unmounting
from shoalfs.mds.client import enrolment
from shoalfs.process import filesystem_config
from shoalfs.process.config import Config, parse
from shoalfs.process.ownership import opened_directory
from shoalfs.process.progress import say

_FSTAB: Final = "/etc/fstab"


def leave(local: Installation, *, purge: bool, force: bool) -> None:
    """Take this machine out of its cluster.

    ``purge``: delete the data, too. ``force``: without asking the cluster. Raises UserError, ShoalError, OSError.
    """
    config, kinds = parse(local.written(), local.config), local.kinds()
    if not force:
        _depart(local, is_trial=True)
    losses = _unmount_all(local, force=force)
    if not force:
        _depart(local, is_trial=False)
    local.services.uninstall(kinds)
    servers.stop_all(local, uninstalls=True)
    if local.is_server:
        directories = _data_of(config, list(local.written()))
        records = filesystem_config.known(local.files).records
        further = [one for record in records for one in servers.own_targets(local, record)]
        directories += [one for one in further if not any(map(Path(one).is_relative_to, directories))]
        for directory in directories:
            if os.path.islink(directory):  # the servers' user may have made it
                say(f"kept {directory}, which is a symlink")
            elif purge:
                _delete(local, directory)
                say(f"removed {directory}")
            else:
                say(f"kept {directory}")
        added = config.chunkserver.added_targets
        for path in (*((added, *glob.glob(f"{glob.escape(added)}.*")) if added else ()), joined.marker_of(local.state)):
            Path(path).unlink(missing_ok=True)
    os.unlink(local.config)
    if local.files.directory.exists():
        shutil.rmtree(local.files.directory)
    say(f"removed {local.config} and {local.files.directory}")
    _report_fstab_lines(local)
    unmounting.fail_if_lost(losses)


def drop_half_joined() -> list[str]:
    """Remove the keys of clusters that have no configuration. Returns their directories."""
    keys = sorted(Path(joined.own_directory()).glob("*/host.key"))
    left = [str(key.parent) for key in keys if not os.path.exists(f"{key.parent}.toml")]
    for directory in left:
        shutil.rmtree(directory)
    return left


def _depart(local: Installation, *, is_trial: bool) -> None:
    try:
        trio.run(enrolment.depart, local.files, is_trial)
    except NotAllowed as error:
        raise UserError(f"{error}; to dismantle the whole cluster, add --force") from error
    except PeerUnreachable as error:
        raise ShoalError(f"{error}: start the cluster, or add --force to leave without contacting it") from error


def _unmount_all(local: Installation, *, force: bool) -> list[str]:
    """Unmount the cluster's mounts, and return those that have lost something.

    Raises ShoalError if one is in use, or cannot commit.
    """

    def is_ours(mount: mountinfo.Mount) -> bool:
        config = joined.config_with(mount.mds) if mount.is_shoal else None
        return mount.cluster_of_all == local.name or (config and filesystem_config.split(config)[0]) == local.config

    return unmounting.unmount_all(list(filter(is_ours, mountinfo.mounts())), local.state, force=force)


def _data_of(config: Config, kinds: list[str]) -> list[str]:
    """The directories that hold this cluster's data."""
    table = config.chunkserver
    listed = (*(target.path for target in table.targets), *disks.added_in(table.added_targets))
    targets = dict.fromkeys(map(os.path.normpath, listed))
    found = [path for path in targets if disks.is_target_of(path, config.cluster.id_bytes)]
    return [*found, config.mds.data_dir] if "mds" in kinds and os.path.isdir(config.mds.data_dir) else found


def _delete(local: Installation, directory: str) -> None:
    """A mount point is only emptied. That is done with the servers' rights, because they write the list of added
    targets, and can put links into their directories."""
    with local.services.as_servers():
        for path in Path(directory).iterdir():
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    if not os.path.ismount(directory):
        parent, name = os.path.split(os.path.abspath(directory))
        with opened_directory(parent, follows=lambda owner: owner in (0, os.geteuid())) as fd:
            os.rmdir(name, dir_fd=fd)


def _report_fstab_lines(local: Installation) -> None:
    """Report the lines in fstab that still mount this cluster.

    Only the operator edits fstab. Until then mount(8) needs the helper to refuse them clearly.
    """
    lines: list[list[str]] = []
    with suppress(FileNotFoundError), open(_FSTAB, errors="replace") as file:
        lines = [words for line in file if (words := line.split())[2:3] == ["shoal"] and not words[0].startswith("#")]
    for source, point, *_ in lines:
        if source.startswith((f"{local.name}:", f"{local.name}/")) or source == local.config:
            say(f"{_FSTAB} still has a line for {point}: remove it")
    if not lines and not joined.configs() and os.path.dirname(local.config) == joined.SYSTEM_DIRECTORY:
        say(mount_helper_link.take_all_away())
