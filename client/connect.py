"""Opens a client for Python programs: finds the cluster, and decides whose rights the client has."""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TypeAlias

from shoalfs.base.errors import PosixError, ShoalError, UserError
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import as_os_error, ungrouped
from shoalfs.client.left_sessions import directory_of
from shoalfs.client.shared import Budget, share
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.host import joined, mountinfo
from shoalfs.host.connection import locate
from shoalfs.mds.messages import Credentials

Target: TypeAlias = str | os.PathLike[str] | Sequence[str] | None
"""Which cluster: a path in a mount, whose cluster it is, and then the directory is the root of the client's paths; the
address of a metadata node, or several; a name, for the file NAME.toml in ~/.config/shoalfs or /etc/shoalfs;
None: the one that ``config`` names, or that `shoal up` started here."""


@asynccontextmanager
async def connect_async(
    target: Target = None,
    *,
    root: str = "",
    config: str | None = None,
    state: str | None = None,
    budget: Budget | None = None,
    label: str = "python",
    syncs_early: bool = False,
) -> AsyncIterator[AsyncClient]:
    """A client for trio, with the rights of this process's user. ``root``: the directory that is the root of all
    paths. ``config``: a configuration file, which has the certificates of a cluster with TLS. ``state``: the directory
    of a cluster that `shoal up` started. ``label``: what `shoal session list` calls it. ``syncs_early``: faster for a
    program that syncs all that it writes. Raises ConnectionError if there is no such cluster, or it is silent."""
    cluster, root = find_cluster(target, root, config, state)
    places = directory_of(cluster.nodes)
    sharing = share(cluster, root, budget or Budget(), places=places, label=label, syncs_early=syncs_early)
    try:
        async with ungrouped(sharing) as shared:
            yield AsyncClient(shared, own_user())
    except PosixError as error:
        raise as_os_error(error, root) from error
    except ShoalError as error:
        raise ConnectionError(f"{', '.join(cluster.nodes)}: {error}") from error


def find_cluster(target: Target, root: str, config: str | None, state: str | None) -> tuple[Cluster, str]:
    """The cluster, and the directory in it that is the client's root. Raises ConnectionError."""
    mount, nodes = None, None
    if isinstance(target, Sequence) and not isinstance(target, str):
        nodes = list(target)
    elif target is not None and os.fspath(target).startswith(("tcp:", "unix:")):
        nodes = [os.fspath(target)]
    elif isinstance(target, str) and config is None and (named := _config_named(target)) is not None:
        config = named
    elif target is not None:
        path = os.path.realpath(target)
        mount = mountinfo.mount_of(path, mountinfo.mounts())
        if mount is None or not mount.is_shoal:
            raise ConnectionError(
                f"{os.fspath(target)}: not in a shoalfs mount: name a path in one, or an address, "
                "or a cluster that has a file NAME.toml in ~/.config/shoalfs or /etc/shoalfs"
            )
        root = f"{mountinfo.path_inside(path, mount)}/{root}"
    try:
        config = config or (None if nodes or mount or state else os.environ.get("SHOAL_CONFIG"))
        reach = locate(nodes, config, state or os.environ.get("SHOAL_STATE"), mount)
        return Cluster(reach.mds, reach.cluster_id, reach.carriers()), root
    except UserError as error:
        raise ConnectionError(str(error)) from error


def _config_named(name: str) -> str | None:
    """The configuration file of the cluster with this name, if there is one. A path that exists is no name."""
    return None if "/" in name or os.path.exists(name) else joined.config_named(name)


def own_user() -> Credentials:
    """The user of this process."""
    return Credentials(os.geteuid(), os.getegid(), tuple(os.getgroups()))
