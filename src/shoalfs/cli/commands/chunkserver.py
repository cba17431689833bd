"""`shoal chunkserver run`: one chunkserver with its targets."""

import os
import socket
import sys
from functools import partial
from typing import Annotated

import typer

from shoalfs.base.errors import UserError
from shoalfs.chunkserver import server
from shoalfs.chunkserver.objects import kept_headers
from shoalfs.chunkserver.objects.location import ObjectLocation
from shoalfs.chunkserver.server import ServerOptions
from shoalfs.chunkserver.store.disk import RealDisk
from shoalfs.chunkserver.store.header_export import lines
from shoalfs.chunkserver.target.target_options import TargetOptions
from shoalfs.cli.cluster.disks import added_in
from shoalfs.cli.cluster.follower_start import FollowerOption, with_follower
from shoalfs.cli.options import ConfigOption
from shoalfs.host.connection import carriers_of
from shoalfs.mds.client.machine_upkeep import with_upkeep
from shoalfs.process import daemon, filesystem_config
from shoalfs.process.config import Config
from shoalfs.process.heap import reuse_large_buffers
from shoalfs.process.settings import Settings

app = typer.Typer(rich_markup_mode=None)


@app.command()
def run(
    context: typer.Context,
    config: ConfigOption = None,
    name: Annotated[
        str | None,
        typer.Option(help="Name and failure domain of the chunkserver; default: chunkserver.name, or the host name."),
    ] = None,
    listen: Annotated[
        str | None, typer.Option(metavar="ADDRESS", help="Address to listen on; default: chunkserver.listen.")
    ] = None,
    target: Annotated[
        list[str] | None, typer.Option(metavar="DIR", help="Directory in which to store chunks; may be repeated.")
    ] = None,
    mds: Annotated[
        list[str] | None, typer.Option(metavar="ADDRESS", help="Address of a metadata node; may be repeated.")
    ] = None,
    follower_state: FollowerOption = None,
) -> None:
    """Run a chunkserver in the foreground, until SIGTERM."""
    settings = Settings(
        "chunkserver",
        config,
        {
            "chunkserver.name": name,
            "chunkserver.listen": listen,
            "chunkserver.targets": [{"path": path} for path in target] if target else None,
            "chunkserver.mds": mds or None,
        },
    )
    chosen = settings.config
    reuse_large_buffers()
    options = server_options(chosen, config)
    serve = with_follower(partial(server.run, options, carriers_of(chosen)), config, follower_state)
    daemon.run(with_upkeep(serve, options.machine), context.obj, settings, is_chunkserver=True)


@app.command()
def headers(
    target: Annotated[
        str, typer.Argument(metavar="DIR", help="Directory of the target. Its chunkserver must be stopped.")
    ],
    deep: Annotated[bool, typer.Option("--deep", help="Read all data, and omit damaged chunks.")] = False,
) -> None:
    """Print the headers of all chunks of a target, for `shoal mds rebuild`. Changes nothing."""
    try:
        for line in lines(RealDisk(), target, deep=deep, others=kept_headers.headers):
            sys.stdout.buffer.write(line)
        sys.stdout.buffer.flush()
    except OSError as error:
        raise UserError(f"headers: {target}: {error.strerror}") from error


def server_options(config: Config, path: str | None = None) -> ServerOptions:
    """The server's options as it takes them, from a configuration that was read from the file at ``path``. Raises
    UserError if targets or metadata nodes are missing."""
    table = config.chunkserver
    added = table.added_targets or (path and f"{path}.targets")
    if not (table.targets or config.cluster.filesystem) and not (added and added_in(os.path.abspath(added))):
        raise UserError("chunkserver.targets: not set: name a directory with --target or in the configuration")
    if not table.mds:
        raise UserError("chunkserver.mds: not set: name a metadata node with --mds ADDRESS or in the configuration")
    return ServerOptions(
        node=table.name or socket.gethostname(),
        listen=str(table.listen),
        targets=tuple(
            TargetOptions(
                target.path,
                None if target.size is None else int(target.size),
                ObjectLocation(
                    target.object, target.endpoint, target.region, target.credentials_file, target.compression
                )
                if target.object
                else None,
            )
            for target in table.targets
        ),
        mds=tuple(map(str, table.mds)),
        advertise=None if table.advertise is None else str(table.advertise),
        cluster_id=config.cluster.id_bytes or None,
        rack=table.rack,
        added_path=os.path.abspath(added) if added else None,
        disk_call_ms_max=table.disk_call_ms_max,
        local_reads=table.local_reads,
        machine=config.cluster.files,
        more_addresses=config.net.more_addresses,
        filesystem=config.cluster.filesystem,
        first_config=filesystem_config.split(path or "")[0],
    )
