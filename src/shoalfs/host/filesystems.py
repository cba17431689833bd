"""Finds the filesystems of a cluster that this machine has joined, and their configurations."""

import os
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import FIRST, Filesystems, Stage, check_name
from shoalfs.process import filesystem_config
from shoalfs.process.config import load
from shoalfs.process.machine_files import MachineFiles

_FRESH_S: Final = 30.0  # a copy of the table that is older may name metadata nodes that are gone


def table_of(config: str, *, asks: bool = True) -> Filesystems:
    """The table of the cluster that this configuration belongs to; empty unless this machine has joined it.

    ``asks``: the first filesystem's, and not this machine's copy. This blocks, also within an event loop. Raises
    ShoalError, UserError, OSError.
    """
    first = load(filesystem_config.split(config)[0])
    if (files := first.cluster.files) is None:
        return Filesystems()
    if not asks:
        return filesystem_config.known(files)
    import trio

    from shoalfs.mds.client import filesystems
    from shoalfs.transport.carriers.addresses import Carriers

    carriers = Carriers.standard(first.tls.paths)
    carriers.known, carriers.ports = files.known_hosts(), first.net.ports
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(trio.run, filesystems.fetch, files, carriers).result()


def last_table_of(config: str) -> Filesystems:
    """As :func:`table_of`, but this machine's copy does if it is fresh, or the first filesystem does not answer."""
    files = load(filesystem_config.split(config)[0]).cluster.files
    if files is None or filesystem_config.age_s(files) > _FRESH_S:
        with suppress(ShoalError):
            return table_of(config)
    return table_of(config, asks=False)


def config_of(config: str, name: str) -> str:
    """The configuration of the filesystem with this name, in the cluster of ``config``. Raises UserError, OSError.

    An ordinary user cannot read the table, and gets a path whose name leads to the mounts.
    """
    if is_closed(config):
        try:
            return filesystem_config.path_of(config, check_name(name))
        except ValueError as error:
            raise UserError(str(error)) from error
    if name != FIRST and name not in (table := last_table_of(config)).ready:
        try:
            table = table_of(config)
        except ShoalError as error:
            raise UserError(
                f"filesystem {name[:40]}: this machine does not know it, and {FIRST} does not answer: {error}"
            ) from error
        if filesystem_config.named(table, name).stage is not Stage.READY:
            raise UserError(f"filesystem {name}: it is not founded yet: see `shoal filesystem list`")
    return filesystem_config.path_of(config, name)


def config_at(config: str, nodes: Collection[str], *, is_ours: bool = False) -> str | None:
    """The configuration of the further filesystem of this cluster that has or had one of these metadata nodes.

    ``is_ours``: the nodes are of this cluster, so that their port is enough. Raises UserError.
    """
    first = filesystem_config.split(config)[0]
    if not has_several(first):
        return None
    table = table_of(first, asks=False)
    for record in reversed(table.records):
        possible = {filesystem_config.address(host, record.port) for host in table.hosts.values()}
        if any(node in possible or (is_ours and node.endswith(f":{record.port}")) for node in nodes):
            return filesystem_config.path_of(first, record.name)
    return None


def has_several(config: str) -> bool:
    """Whether this machine has a copy of the table."""
    return _files_of(config).has_filesystems


def is_closed(config: str) -> bool:
    """Whether this machine has joined the cluster, and this user may not read its files."""
    directory = _files_of(config).directory
    return os.path.isdir(directory) and not os.access(directory, os.X_OK, effective_ids=True)


def _files_of(config: str) -> MachineFiles:
    return MachineFiles(filesystem_config.split(config)[0].removesuffix(".toml"))
