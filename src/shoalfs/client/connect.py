"""Opens a client for Python programs: finds the cluster, and decides whose rights the client has."""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final

from shoalfs.base.errors import PosixError, ShoalError, UserError
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME, check_name, path_of
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import as_os_error, ungrouped
from shoalfs.client.left_sessions import directory_of
from shoalfs.client.mounted.client import MountClient
from shoalfs.client.mounted.system_calls import errors_of, in_thread
from shoalfs.client.mounted.tree import MountedTree
from shoalfs.client.shared import Budget, share
from shoalfs.fs.vfs.connection import Cluster
from shoalfs.host import joined, mountinfo, usable_mounts
from shoalfs.host.connection import locate
from shoalfs.mds.messages import Credentials
from shoalfs.process import filesystem_config

type Target = str | os.PathLike[str] | Sequence[str] | None
"""Which cluster: a path in a mount, whose cluster it is, and then the directory is the root of the client's paths; the
address of a metadata node, or several; a name, for the file NAME.toml in ~/.config/shoalfs or /etc/shoalfs,
or NAME/FILESYSTEM for one of that cluster's filesystems;
None: the path in SHOAL_MOUNT, else the one that ``config`` names, that `shoal up` started here, that this machine has
joined, or that is mounted here."""

_SCHEMES: Final = ("tcp:", "unix:")


class _NotAdmitted(ConnectionError):
    """This process has no configuration, key or permission for the servers. ``nodes``: empty if they are unknown."""

    def __init__(self, text: str, nodes: tuple[str, ...] = ()) -> None:
        super().__init__(text)
        self.nodes = nodes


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
    snapshot: str = "",
) -> AsyncIterator[AsyncClient]:
    """Connect to a cluster, and yield a client for trio with the rights of this process's user.

    If the servers do not admit this process, the client works through a mount of this machine. Raises ConnectionError
    if there is no such cluster, or it does not answer.

    - ``target``: a path in a mount, the addresses of metadata nodes, or the name of a configuration; see `Target`.
    - ``root``: the directory at which all paths begin.
    - ``config``: a configuration file, which has the certificates of a cluster with TLS.
    - ``state``: the directory of a cluster that `shoal up` started.
    - ``budget``: the client's memory.
    - ``label``: what `shoal session list` calls the client.
    - ``syncs_early``: faster for a program that syncs all that it writes.
    - ``snapshot``: the client sees its root as it was in this snapshot, read-only. If neither ``target`` nor ``root``
      names a directory, the root is the one that the snapshot is of.

    >>> import trio
    >>> async def main():
    ...     async with shoalfs.connect_async() as client:
    ...         await client.write("/hello.txt", b"hello")
    ...         return await client.read("/hello.txt")
    >>> trio.run(main)
    b'hello'
    """
    if target is None and state is None:
        target = mount_of_environment(config)
    if snapshot:
        check_name(snapshot)
        is_relative = _in_mount(target) is not None
        root = f"{root}/{SNAPSHOTS_NAME.decode()}/{snapshot}" if is_relative else path_of(snapshot, root)
    direct = connect_direct(
        target, root=root, config=config, state=state, budget=budget, label=label, syncs_early=syncs_early
    )
    async with AsyncExitStack() as stack:
        try:
            client = await stack.enter_async_context(direct)
            if not root:
                await _check_root(client, target)
            client.umask = None  # that of the process; services keep 022
        except _NotAdmitted as refusal:
            is_named = any((target, config, state, os.environ.get("SHOAL_CONFIG"), os.environ.get("SHOAL_STATE")))
            tree = await in_thread(
                partial(_mounted_tree, target, config, root, refusal, is_named=is_named), abandon=True
            )
            client = MountClient(tree, own_user())
        yield client


@asynccontextmanager
async def connect_direct(
    target: Target = None,
    *,
    root: str = "",
    config: str | None = None,
    state: str | None = None,
    budget: Budget | None = None,
    label: str = "python",
    syncs_early: bool = False,
) -> AsyncIterator[AsyncClient]:
    """As :func:`connect_async`, but never through a mount: for services that act for other users."""
    cluster, root = find_cluster(target, root, config, state)
    if usable_mounts.has_no_socket(cluster.nodes) and usable_mounts.of_cluster(cluster.nodes):
        raise _NotAdmitted(
            f"{', '.join(cluster.nodes)}: this process cannot see the socket: ask an operator", cluster.nodes
        )
    places = directory_of(cluster.nodes)
    sharing = share(cluster, root, budget or Budget(), places=places, label=label, syncs_early=syncs_early)
    is_connected = False
    try:
        async with ungrouped(sharing) as shared:
            is_connected = True
            yield AsyncClient(shared, own_user())
    except PosixError as error:
        raise as_os_error(error, root) from error
    except (ShoalError, UserError) as error:
        text = (
            str(error) if any(node in str(error) for node in cluster.nodes) else f"{', '.join(cluster.nodes)}: {error}"
        )
        if not is_connected and usable_mounts.is_not_admitted(error):
            raise _NotAdmitted(text, cluster.nodes) from error
        if isinstance(error, UserError):
            raise
        raise ConnectionError(text) from error


def mount_of_environment(config: str | None) -> str | None:
    """The path in SHOAL_MOUNT. A configuration overrides it, except that of the further filesystem which it shows."""
    path = os.environ.get(usable_mounts.MOUNT_ENV) or None
    if path is None or config is None:
        return path
    inside = _in_mount(path) if filesystem_config.split(config)[1] else None
    return path if inside and joined.filesystem_shown(inside[1]) == joined.filesystem_of(config) else None


async def _check_root(client: AsyncClient, target: Target) -> None:
    """A mount keeps its ``subdir`` when that is renamed, but the client has looked it up by its old name. Raises
    ConnectionError."""
    if (inside := _in_mount(target)) is None or not inside[1].subdir:
        return
    path, mount = inside
    shown = await in_thread(partial(os.stat, path), abandon=True)
    if shown.st_ino != client.shared.walker.root:
        raise ConnectionError(f"{mount.point}: {mount.subdir} was replaced since it was mounted: mount it again")


def _mounted_tree(
    target: Target, config: str | None, root: str, refusal: _NotAdmitted, *, is_named: bool
) -> MountedTree:
    """The files of the cluster that has refused this process. A cluster that was named and cannot be identified is
    never replaced by whichever is mounted. Raises ConnectionError, and OSError for the root."""
    if (inside := _in_mount(target)) is not None:
        tree = MountedTree.below(*inside)
    else:
        config = config or (_config_named(target) if isinstance(target, str) else None)
        named = usable_mounts.of_filesystem(joined.filesystem_of(config)) if config and not refusal.nodes else []
        try:
            mounts = named or (
                usable_mounts.of_cluster(refusal.nodes)
                if is_named or refusal.nodes
                else usable_mounts.of_only_cluster()
            )
        except UserError as error:
            raise ConnectionError(str(error)) from None
        if not mounts:
            raise ConnectionError(f"{refusal}; or name a mount of the cluster that this user can use") from refusal
        tree = MountedTree.of_cluster(mounts)
    if inside is None and not root.strip("/"):
        return tree
    with errors_of(root or tree.branches[0].directory):
        return tree.rooted(root)


def _in_mount(target: Target) -> tuple[str, mountinfo.Mount] | None:
    """The resolved path and its mount, if ``target`` is a path in one."""
    if not isinstance(target, str | os.PathLike) or os.fspath(target).startswith(_SCHEMES):
        return None
    if isinstance(target, str) and _config_named(target) is not None:
        return None
    path = os.path.realpath(target)
    mount = mountinfo.mount_of(path, mountinfo.mounts())
    return (path, mount) if mount is not None and mount.is_shoal else None


def find_cluster(target: Target, root: str, config: str | None, state: str | None) -> tuple[Cluster, str]:
    """The cluster, and the directory in it that is the client's root. Raises ConnectionError."""
    mount, nodes = None, None
    if isinstance(target, Sequence) and not isinstance(target, str):
        nodes = list(target)
    elif target is not None and os.fspath(target).startswith(_SCHEMES):
        nodes = [os.fspath(target)]
    elif isinstance(target, str) and config is None and (named := _config_named(target)) is not None:
        config = named
    elif target is not None:
        if (inside := _in_mount(target)) is None:
            raise ConnectionError(
                f"{os.fspath(target)}: not in a shoalfs mount: name a path in one, or an address, "
                "or a cluster that has a file NAME.toml in ~/.config/shoalfs or /etc/shoalfs"
            )
        path, mount = inside
        root = f"{mountinfo.path_inside(path, mount)}/{root}"
    known = tuple(nodes or ())
    try:
        config = config or (None if nodes or mount or state else os.environ.get("SHOAL_CONFIG"))
        reach = locate(nodes, config, state or os.environ.get("SHOAL_STATE"), mount)
        known = reach.mds
        machine = str(reach.machine.directory) if reach.machine and reach.filesystem else ""
        cache = os.environ.get("SHOAL_CACHE", reach.cache)
        return Cluster(reach.mds, reach.cluster_id, reach.carriers(), cache, machine), root
    except (UserError, PermissionError) as error:
        raise _NotAdmitted(str(error), known) from error


def _config_named(name: str) -> str | None:
    """The configuration file of the cluster with this name, if there is one. A path that exists is no name.

    Raises ConnectionError if the cluster has no such filesystem.
    """
    if not joined.is_name(name) or os.path.exists(name):
        return None
    try:
        return joined.config_named(name)
    except (UserError, OSError) as error:
        raise ConnectionError(f"{name}: {error}") from error


def own_user() -> Credentials:
    """The user of this process."""
    return Credentials(os.geteuid(), os.getegid(), tuple(os.getgroups()))
