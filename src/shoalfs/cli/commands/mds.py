"""`shoal mds run` and `shoal mds join`: one metadata node, of a new group or of one that exists."""

import os
import pwd
import sys
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Annotated

import trio
import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.cluster.follower_start import FollowerOption, with_follower
from shoalfs.cli.commands import raft
from shoalfs.cli.options import ConfigOption
from shoalfs.cli.output import print_line
from shoalfs.host.connection import carriers_of
from shoalfs.mds import server
from shoalfs.mds.backup import restore, salvage
from shoalfs.mds.client.machine_upkeep import with_upkeep
from shoalfs.mds.server import MdsOptions, founders_of
from shoalfs.mds.snapshot.install import STORE
from shoalfs.mds.snapshot.join import join as join_group
from shoalfs.process import daemon, filesystem_config, ownership
from shoalfs.process.config import Address, Config, load
from shoalfs.process.heap import reuse_large_buffers
from shoalfs.process.progress import metered
from shoalfs.process.settings import Settings
from shoalfs.transport.carriers.addresses import Carriers

app = typer.Typer(rich_markup_mode=None)


ListenOption = Annotated[str | None, typer.Option(metavar="ADDRESS", help="Address to listen on; default: mds.listen.")]
DataDirOption = Annotated[
    str | None, typer.Option(metavar="DIR", help="Directory of the metadata; default: mds.data_dir.")
]


@app.command()
def run(
    context: typer.Context,
    config: ConfigOption = None,
    node: Annotated[int | None, typer.Option(help="Number of this node, 1 to 255; default: mds.node.")] = None,
    listen: ListenOption = None,
    data_dir: DataDirOption = None,
    replicas: Annotated[
        int | None, typer.Option(help="Copies of each chunk, which a new cluster needs; default: mds.replicas.")
    ] = None,
    follower_state: FollowerOption = None,
) -> None:
    """Run a metadata node in the foreground, until SIGTERM.

    With an empty data directory the node creates a new group or, after `shoal cluster join`, joins the group of that
    cluster. To replace a node that lost its disk, use `shoal mds join`.
    """
    settings = Settings(
        "mds",
        config,
        {"mds.node": node, "mds.listen": listen, "mds.data_dir": data_dir, "mds.replicas": replicas},
    )
    chosen = settings.config
    carriers = carriers_of(chosen)
    options = server_options(chosen, settings)
    serve = partial(server.run, options, carriers)
    others = [str(address) for address in chosen.mount.mds if address != options.listen]
    if chosen.mds.spare and not options.filesystem:
        raise UserError("mds.spare: this machine has no node of the first filesystem: run `shoal cluster start`")
    if not Path(options.data_dir, STORE).exists() and _has_to_join(chosen, others):
        serve = partial(_join_and_run, others, options.listen, options, carriers)
    reuse_large_buffers()
    whole = with_upkeep(with_follower(serve, config, follower_state), options.machine)
    daemon.run(whole, context.obj, settings, is_metadata_node=True)


def _has_to_join(config: Config, others: list[str]) -> bool:
    """Whether a node without a store copies that of the ``others``. A further filesystem is founded only where and
    while its record says so. Raises UserError."""
    files, name = config.cluster.files, config.cluster.filesystem
    if files is None or not name:
        return files is not None and bool(others)
    from shoalfs.mds.client.renewal import own_certificate

    record = filesystem_config.named(filesystem_config.known(files), name)
    if record.is_founded_by(own_certificate(files).holder.name):
        return False
    if not others:
        remedy = f"mount its disk, or run `shoal cluster restore --filesystem {name}`"
        raise UserError(f"{config.mds.data_dir} has no metadata: {remedy}")
    return True


@app.command()
def join(
    context: typer.Context,
    mds: Annotated[
        list[str] | None,
        typer.Option("--mds", metavar="ADDRESS", help="Address of a node of the existing group; may be repeated."),
    ] = None,
    config: ConfigOption = None,
    listen: ListenOption = None,
    advertise: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS", help="Address at which the other nodes reach this one; default: the same as --listen."
        ),
    ] = None,
    data_dir: DataDirOption = None,
    reader: Annotated[
        bool, typer.Option("--reader", help="Only answer reads, and never vote; default: mds.reader.")
    ] = False,
) -> None:
    """Join an existing metadata group, and run the node. It gets a new number, copies all metadata, and votes once it
    has caught up. If the data directory has already joined, this is the same as `run`."""
    settings = Settings("mds", config, {"mds.listen": listen, "mds.data_dir": data_dir, "mds.reader": reader or None})
    chosen = settings.config
    known = chosen.mount.mds or tuple(chosen.mds.peers.values())
    asked = [str(_address("--mds", text)) for text in mds] if mds else [str(address) for address in known]
    if not asked:
        raise UserError("--mds: not set: name a node of the existing group")
    options = server_options(chosen, settings)
    address = str(_address("--advertise", advertise)) if advertise else options.listen
    carriers = carriers_of(chosen)
    serve = partial(_join_and_run, asked, address, options, carriers)
    reuse_large_buffers()
    daemon.run(with_upkeep(serve, options.machine), context.obj, settings, is_metadata_node=True)


@app.command()
def rebuild(
    headers: Annotated[
        list[str], typer.Argument(metavar="FILE...", help="Output of `shoal chunkserver headers`, one file per target.")
    ],
    config: ConfigOption = None,
    data_dir: DataDirOption = None,
    replicas: Annotated[int | None, typer.Option(help="Copies of each chunk; default: mds.replicas.")] = None,
) -> None:
    """Recover files from chunks when all metadata and dumps are lost. They appear in /lost+found, without names and
    owners; small files are lost. Nothing is deleted from the chunkservers until `shoal gc release`."""
    chosen = load(config, {"mds.data_dir": data_dir, "mds.replicas": replicas})
    options = server_options(chosen)
    options.check_may_found()
    found = salvage.Headers()
    for name in headers:
        try:
            with open(name, "rb") as file, metered(f"reading {name}", file) as counted:
                salvage.read(found, counted, name)
        except OSError as error:
            raise UserError(f"rebuild: {name}: {error.strerror}") from error
    alone = founders_of(options, alone=True)
    with _as_node(chosen):
        made = salvage.rebuild(found, Path(options.data_dir), options.pool, options.layout, alone)
    print_line(f"{options.data_dir}: {made.files} files of {made.chunks} chunks are in /lost+found")
    if made.left_out:
        why = "their copies differ, too few of their fragments remain, or they hold scattered pieces of a file"
        print_line(f"{made.left_out} chunks are left out: {why}")


def load_dump(
    source: Annotated[str, typer.Argument(metavar="FILE", help="Output of `shoal dump`; -: standard input.")],
    config: ConfigOption = None,
    data_dir: DataDirOption = None,
) -> None:
    """Restore metadata from a dump into an empty data directory; then start the node as usual. Nothing is deleted from
    the chunkservers until `shoal gc release`."""
    chosen = load(config, {"mds.data_dir": data_dir})
    options = server_options(chosen)
    with ExitStack() as stack:
        try:
            file = sys.stdin.buffer if source == "-" else stack.enter_context(open(source, "rb"))
        except OSError as error:
            raise UserError(f"load: {source}: {error.strerror}") from error
        members = founders_of(options)
        stack.enter_context(_as_node(chosen))
        header = restore.load(
            stack.enter_context(metered("loading", file)), Path(options.data_dir), options.cluster_id, members
        )
    print_line(f"{options.data_dir} holds the metadata of cluster {header.cluster_id} as of entry {header.index}")
    if chosen.cluster.directory:
        print_line("start this node first; on every other metadata machine, run `shoal cluster restore --rejoin`")
    elif len(members.members) == 1:
        print_line(
            "load it on this node only and start it; every other node rejoins with an empty data directory: "
            f"shoal mds join --mds {options.listen}"
        )
    else:
        print_line(f"load the same file on each of the nodes {members.described()}, then start all of them")
    print_line("no chunk is deleted until `shoal gc release`: check first, with `shoal fsck`")


def _as_node(config: Config) -> AbstractContextManager[None]:
    """Root writes metadata with the rights of the node's user, who has to read them and could put links in their
    place. That is the owner of the nearest directory that exists, or else of the machine's keys. Raises OSError."""
    directory = os.path.abspath(config.mds.data_dir)
    nearest = directory
    while not os.path.lexists(nearest):
        nearest = os.path.dirname(nearest)
    if os.geteuid() != 0:
        return nullcontext()
    owner = os.lstat(nearest).st_uid or os.stat(nearest).st_uid
    uid = owner or (os.stat(config.cluster.directory).st_uid if config.cluster.directory else 0)
    if not uid:
        return nullcontext()
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        raise UserError(
            f"{nearest if owner else config.cluster.directory}: its owner {uid} is not a known user: chown it"
        ) from None
    if not owner:
        os.makedirs(directory, mode=0o700, exist_ok=True)
        ownership.give(directory, user)
    return ownership.acting_as(user)


async def _join_and_run(
    asked: list[str],
    address: str,
    options: MdsOptions,
    carriers: Carriers,
    *,
    task_status: trio.TaskStatus[str],
) -> None:
    await join_group(
        Path(options.data_dir), asked, address, options.cluster_id, carriers, is_reader=options.table.reader
    )
    await server.run(options, carriers, task_status=task_status)


def _address(flag: str, text: str) -> Address:
    try:
        return Address.parse(text)
    except ValueError as error:
        raise UserError(f"{flag}: {error}") from error


def server_options(config: Config, settings: Settings | None = None) -> MdsOptions:
    """The options of the metadata server, from its configuration."""
    cluster, more = config.cluster, config.net.more_addresses
    return MdsOptions(config.mds, cluster.id_bytes, settings, cluster.files, more, filesystem=cluster.filesystem)


app.command("leave")(raft.leave)
app.command("transfer-leader")(raft.transfer_leader)
