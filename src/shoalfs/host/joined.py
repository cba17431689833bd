"""Finds the configuration files of the clusters that this machine has joined: ``NAME.toml`` in a known directory."""

import glob
import os
from collections.abc import Collection
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.host import filesystems, mountinfo
from shoalfs.host.state_dir import StateDir
from shoalfs.process import filesystem_config
from shoalfs.process.config import load, read_tables

DIRECTORY_ENV: Final = "SHOAL_CONFIG_DIR"
SYSTEM_DIRECTORY: Final = "/etc/shoalfs"
SCHEMES: Final = ("tcp", "unix", "shoalfs")  # "NAME:" must not look like an address


def own_directory() -> str:
    """Where this user's clusters are written."""
    chosen = os.environ.get(DIRECTORY_ENV)
    if chosen:
        return os.path.abspath(chosen)
    return SYSTEM_DIRECTORY if os.geteuid() == 0 else _directories()[0]


def config_named(name: str) -> str | None:
    """The configuration that "CLUSTER" or "CLUSTER/FILESYSTEM" means; None if there is no such cluster. Raises
    UserError if it has no such filesystem."""
    cluster, slash, filesystem = name.partition("/")
    config = next(filter(os.path.isfile, (f"{directory}/{cluster}.toml" for directory in _directories())), None)
    return filesystems.config_of(config, filesystem) if config and slash else config


def is_name(text: str) -> bool:
    """Whether it has the form of "CLUSTER" or "CLUSTER/FILESYSTEM"."""
    return text.count("/") <= 1 and not text.startswith("/") and not text.endswith("/")


def split_source(source: str) -> tuple[str, str] | None:
    """The configuration file and the directory in the cluster that "NAME:" or "NAME:/PATH" means. None for addresses.
    NAME is as for :func:`config_named`. Raises UserError."""
    name, colon, path = source.partition(":")
    if not colon or name in SCHEMES or not is_name(name) or path[:1] not in ("", "/"):
        return None
    config = config_named(name)
    if config is None:
        known = ", ".join(f"{name_of(path)}:" for path in configs()) or "it has joined none"
        raise UserError(f"{source} is not a cluster that this machine has joined ({known}): run `shoal cluster join`")
    return config, path.rstrip("/")


def name_of(config: str) -> str:
    return os.path.basename(config).removesuffix(".toml")


def filesystem_of(config: str) -> str:
    """Return "CLUSTER/FILESYSTEM" for a configuration."""
    first, name = filesystem_config.split(config)
    return f"{name_of(first)}/{name or FIRST}"


def filesystem_shown(mount: mountinfo.Mount) -> str:
    """Return "CLUSTER/FILESYSTEM" for a shoalfs mount; nothing if this user cannot tell, or its cluster has no name."""
    if named := mountinfo.filesystem_of(mount, mountinfo.mounts()):
        return named
    return filesystem_of(config) if (config := config_with(mount.mds)) else ""


def configs() -> list[str]:
    """Files that cannot be read or parsed are skipped, because the user did not name them."""
    found = []
    for directory in _directories():
        for path in sorted(glob.glob(f"{glob.escape(directory)}/*.toml")):
            if filesystem_config.split(path)[1]:
                continue
            try:
                table = read_tables(path).get("cluster")
            except UserError:
                continue
            if isinstance(table, dict) and table.get("directory"):
                found.append(path)
    return found


def served_from(state: StateDir) -> str | None:
    """The configuration of the cluster whose servers keep their state in this directory."""
    try:
        with open(marker_of(state), encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return None


def marker_of(state: StateDir) -> str:
    return state.at("joined")


def default_config(state: StateDir) -> str | None:
    """The cluster of a command that names none, unless `shoal up` made one in ``state``. A state directory of its own
    that no joined cluster has means none of them: it may be mistyped. Raises as :func:`only_config`."""
    is_usual = state.path == StateDir().path or bool(os.environ.get(DIRECTORY_ENV))
    return only_config(state) if served_from(state) or (is_usual and state.cluster is None) else None


def only_config(state: StateDir) -> str | None:
    """The cluster that this machine serves, or the only one that it has joined. Raises UserError if there are
    several."""
    found = configs()
    if (served := served_from(state)) in found:
        return served
    if len(found) > 1:
        raise UserError(f"this machine has joined several clusters: add --config with one of {', '.join(found)}")
    return found[0] if found else None


def config_with(nodes: Collection[str]) -> str | None:
    """The filesystem of a joined cluster that has one of these metadata nodes, or else had one. Only those count whose
    keys this user can read."""
    former = None
    for path in configs():
        try:
            files = load(path).cluster.files
            assert files is not None, path
            if set(files.read_lines(files.nodes)).intersection(nodes):
                return path
            if further := filesystems.config_at(path, nodes):
                return further
            if set(files.read_lines(files.former_nodes)).intersection(nodes):
                former = path
        except UserError:
            continue
    return former


def _directories() -> tuple[str, ...]:
    if os.environ.get(DIRECTORY_ENV):
        return (own_directory(),)
    return f"{os.environ.get('XDG_CONFIG_HOME') or os.path.expanduser('~/.config')}/shoalfs", SYSTEM_DIRECTORY
