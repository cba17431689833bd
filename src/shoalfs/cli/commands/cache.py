"""`shoal cache`: the cache of chunks on the disk of a client machine."""

import os
import threading
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import typer

from shoalfs.base.errors import PeerUnreachable, UserError
from shoalfs.base.method import Method, Nothing
from shoalfs.chunkserver.cache import server
from shoalfs.chunkserver.cache.group import Group, new_group
from shoalfs.chunkserver.client.cache_messages import CACHE_CLEAR, CACHE_STATUS, CacheStatus
from shoalfs.chunkserver.client.cache_process import keep_running
from shoalfs.chunkserver.client.node_cache import CachePaths
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.host import joined, processes
from shoalfs.host.connection import Reach, call, carriers_of
from shoalfs.host.mount_options import parse_options
from shoalfs.host.state_dir import StateDir
from shoalfs.process import daemon
from shoalfs.process.config import MountTable, load
from shoalfs.process.progress import say

if TYPE_CHECKING:
    import subprocess

app = typer.Typer(rich_markup_mode=None)

DirectoryArgument = Annotated[str, typer.Argument(metavar="DIR", help="The directory of the mount option cache.")]

_START_S: Final = 60.0
_MOUNT_WAITS_S: Final = 15.0
_CLEAR_MS: Final = 600_000
_TITLES: Final = {
    "used_bytes": "used",
    "limit_bytes": "limit",
    "peers": "peers",
    "from_chunkservers_bytes": "from chunkservers",
    "from_peers_bytes": "from peers",
    "to_peers_bytes": "to peers",
}


@app.command("status")
def status(directory: DirectoryArgument, output: OutputOption = Format.TABLE) -> None:
    """Show how full a cache is, and what its server has fetched."""
    print_rows(output, [msgspec.structs.asdict(_ask(directory, CACHE_STATUS, 10_000))], _TITLES)


@app.command("clear")
def clear(directory: DirectoryArgument) -> None:
    """Remove all chunks from a cache. Programs can go on reading."""
    _ask(directory, CACHE_CLEAR, _CLEAR_MS)
    say(f"cleared {directory}")


@app.command("group")
def group(
    file: Annotated[str, typer.Argument(metavar="FILE", help="The file to create. It contains a secret key.")],
    places: Annotated[list[str], typer.Argument(metavar="HOST:PORT...", help="Where each machine's cache listens.")],
) -> None:
    """Create the file with which caches serve each other. Copy it to each machine, and mount with cache_group=FILE."""
    text = new_group(places)
    with open(file, "xb", opener=partial(os.open, mode=0o600)) as new:
        new.write(text)
        new.flush()
        os.fsync(new.fileno())
    say(f"copy {file} to each machine, and mount with cache_group={os.path.abspath(file)}")


@app.command("run")
def run(
    context: typer.Context,
    cluster: ClusterOptions,
    options: Annotated[
        str, typer.Option("-o", metavar="OPTIONS", help="Mount options, such as cache=DIR,cache_size=SIZE.")
    ] = "",
    for_mounts: Annotated[bool, typer.Option("--for-mounts", help="Exit when no mount uses the cache.")] = False,
) -> None:
    """Run a cache server in the foreground. A mount starts its own: this is for machines with Python clients only."""
    config = cluster.config or (None if cluster.mds else joined.default_config(StateDir(cluster.state)))
    reach = cluster.first()
    loaded = load(config, parse_options(options) | {"mount.mds": list(reach.mds)})
    if not loaded.mount.cache:
        raise UserError("cache run: no directory: add -o cache=DIR,cache_size=SIZE")
    serve = partial(server.run, loaded, reach.cluster_id, carriers_of(loaded), for_mounts=for_mounts)
    daemon.run(serve, context.obj)


def check_settings(table: MountTable) -> None:
    """Check a mount's settings for the cache.

    Raises UserError for a mistake, and OSError for a missing group. A disk that fails does not prevent a mount.
    """
    if table.cache_group:
        Group(table.cache_group)
    try:
        CachePaths(table.cache).prepare()
    except OSError as error:
        say(f"cache: {table.cache}: {error.strerror}: mounting without it")


def start_for_mount(table: MountTable, options: list[str]) -> None:
    """Keep a cache server running as long as this process does. ``options``: -o, --config and --state of the mount."""
    paths, tried = CachePaths(table.cache), threading.Event()
    arguments = ["cache", "run", "--for-mounts", *(f"--mds={node}" for node in table.mds), *options]

    def start() -> subprocess.Popen[bytes]:
        starting = processes.Starting("cache", arguments, paths.log)
        starting.wait_ready(_START_S)
        return starting.process

    threading.Thread(target=keep_running, args=(paths, start, tried), name="cache", daemon=True).start()
    tried.wait(_MOUNT_WAITS_S)


def _ask(directory: str, method: Method[Nothing, CacheStatus], timeout_ms: int) -> CacheStatus:
    address = CachePaths(os.path.abspath(directory)).address
    try:
        return call(
            Reach((address,)), lambda to: to.network.call(address, method, Nothing(), timeout_ms=timeout_ms)
        ).body
    except* PeerUnreachable:
        raise UserError(f"cache: {directory}: no server runs there: mount with -o cache={directory}") from None
