"""The configuration of a further filesystem, which follows from its cluster's and from the table of filesystems.

It goes by the path ``CLUSTER@NAME.toml`` beside ``CLUSTER.toml``. That file need not exist. If it does, it is the
operator's, and its keys count before the derived ones.
"""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Any, Final

import msgspec

from shoalfs.base.errors import UserError
from shoalfs.base.filesystems import CHUNKSERVER_PORT_OFFSET, FIRST, Filesystem, Filesystems
from shoalfs.process.config_values import HostPort
from shoalfs.process.machine_files import MachineFiles

type Tables = dict[str, dict[str, Any]]

_MARK: Final = "@"  # no cluster has it in its name
_NOT_INHERITED: Final = frozenset(
    {"metrics", "cache", "cache_size", "cache_group"}  # one process has that port or directory
    | {"targets", "node", "peers", "reader", "min_ack", "subdir", "snapshot"}
)


def path_of(config: str, name: str) -> str:
    """The configuration of a filesystem of the cluster that ``config`` belongs to."""
    first = split(config)[0]
    return first if name in ("", FIRST) else f"{first.removesuffix('.toml')}{_MARK}{name}.toml"


def split(config: str) -> tuple[str, str]:
    """The configuration of the first filesystem, and the name of the further one; empty if it is none."""
    directory, file = os.path.split(config)
    cluster, _, name = file.removesuffix(".toml").partition(_MARK)
    first = os.path.join(directory, f"{cluster}.toml")
    is_further = name and file.endswith(".toml") and os.path.isdir(first.removesuffix(".toml"))
    return (first, name) if is_further else (config, "")


def known(files: MachineFiles) -> Filesystems:
    """This machine's copy of the table; an empty one if it has none. Raises UserError."""
    if not files.has_filesystems:
        return Filesystems()
    try:
        return msgspec.json.decode(files.read(files.filesystems), type=Filesystems)
    except (msgspec.DecodeError, RecursionError) as error:
        remedy = "remove it, and run `shoal filesystem list`"
        raise UserError(f"{files.filesystems}: damaged ({error}): {remedy}") from error


def age_s(files: MachineFiles) -> float:
    """How long ago the first filesystem confirmed this machine's copy; infinite if there is none."""
    with suppress(OSError):
        return abs(time.time() - files.filesystems.lstat().st_mtime)
    return inf


def keep(files: MachineFiles, table: Filesystems) -> None:
    """Replace this machine's copy. Raises OSError."""
    files.write(files.filesystems, msgspec.json.encode(table, order="deterministic") + b"\n")


def named(table: Filesystems, name: str) -> Filesystem:
    """The record of a further filesystem. Raises UserError."""
    if name not in table.further:
        raise UserError(f"filesystem {name[:40]}: not one of {', '.join((FIRST, *table.further))}: name one of these")
    return table.further[name]


def nodes_of(table: Filesystems, record: Filesystem) -> list[str]:
    """The addresses of its metadata nodes."""
    return [address(table.hosts[name], record.port) for name in record.machines if name in table.hosts]


def derived(first: Mapping[str, Mapping[str, Any]], data_dir: str, name: str) -> Tables:
    """The tables of a further filesystem, from the valid ones of the first. Raises UserError.

    ``data_dir``: that of the first, with its default.
    """
    if not (directory := first.get("cluster", {}).get("directory")):
        raise UserError(f"filesystem {name}: only a cluster that `shoal cluster init` has made can have several")
    record = named(table := known(MachineFiles(directory)), name)
    tables = {
        title: {key: value for key, value in keys.items() if key not in _NOT_INHERITED} for title, keys in first.items()
    }
    tables["cluster"] |= {"id": record.id, "filesystem": name}
    nodes = nodes_of(table, record)
    tables["mount"] = tables.get("mount", {}) | {"mds": nodes}
    if mds := tables.get("mds"):
        mds |= {"data_dir": os.path.join(data_dir, record.folder), "replicas": record.replicas}
        mds |= _at_port(mds, record.port)
        if mds.get("backup_dir"):
            mds["backup_dir"] = os.path.join(mds["backup_dir"], record.folder)
    if server := tables.get("chunkserver"):
        server |= _at_port(server, record.port + CHUNKSERVER_PORT_OFFSET)
        added = server.get("added_targets") or f"{directory}/targets"
        server |= {"mds": nodes, "added_targets": f"{added}.{os.path.basename(record.folder)}"}
    return tables


def _at_port(table: Mapping[str, Any], port: int) -> dict[str, str]:
    keys = [key for key in ("listen", "advertise") if table.get(key, "").startswith("tcp:")]
    return {key: address(HostPort(table[key].removeprefix("tcp:")).host, port) for key in keys}


def address(host: str, port: int) -> str:
    return f"tcp:[{host}]:{port}" if ":" in host else f"tcp:{host}:{port}"
