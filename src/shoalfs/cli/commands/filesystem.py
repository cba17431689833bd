"""The commands of `shoal filesystem`."""

from functools import partial
from typing import Annotated, Any, Final

import trio
import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import CHUNKSERVER_PORT_OFFSET, FIRST, Filesystems, check_name
from shoalfs.cli.cluster.installation import Installation
from shoalfs.cli.filesystems import changing, servers
from shoalfs.cli.options import JoinedOptions, YesOption, confirm, period_s
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.host import filesystems
from shoalfs.host.connection import ClusterChoice, call
from shoalfs.host.operator_calls import ask_status
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.client.machine_upkeep import with_upkeep
from shoalfs.process import daemon, filesystem_config
from shoalfs.process.progress import say

app = typer.Typer(rich_markup_mode=None)

_NODES_MAX: Final = 7
_COLUMNS: Final = {"name": "filesystem", "state": "state", "share": "share", "on": "metadata on", "port": "port"}
_ON: Final = "Machines for its metadata nodes, separated by commas. They must have joined as metadata."
_SHARE: Final = f"Percent of each disk that it may fill, with its trash and snapshots. {FIRST} has the rest."

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the filesystem.")]
TimeoutOption = Annotated[
    str, typer.Option(metavar="TIME", help="Stop waiting for the machines after this time. They go on all the same.")
]


@app.command()
def create(
    cluster: JoinedOptions,
    name: NameArgument,
    on: Annotated[str, typer.Option(metavar="NODE,...", help=_ON)],
    share: Annotated[str, typer.Option(metavar="PERCENT", help=_SHARE)],
    replicas: Annotated[
        int | None, typer.Option(min=1, max=8, help=f"Copies of each chunk; default: as in {FIRST}.")
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65_535 - CHUNKSERVER_PORT_OFFSET,
            help="Port of its metadata nodes. Its chunkservers use N+10; default: the next free one, in steps of 20.",
        ),
    ] = None,
    timeout: TimeoutOption = "3min",
) -> None:
    """Add a filesystem with its own metadata nodes, on all disks of the cluster, and wait until it serves. It gets
    the trash retention and the mass-deletion limit of main."""
    local, timeout_s = _existing(cluster), period_s("--timeout", timeout)
    try:
        check_name(name)
    except ValueError as error:
        raise UserError(str(error)) from error
    trio.run(changing.create, local, name, _machines(on), _percent(share), port, replicas)
    trio.run(changing.wait_serving, local, name, timeout_s)
    left = filesystem_config.known(local.files).percent_of(FIRST)
    say(f"filesystem {name} is running, and {FIRST} keeps {left} % of each disk")
    say(f"mount it with `shoal mount -d {local.name}/{name}: MNT`, or all with `-o all {local.name}: MNT`")


@app.command("set")
def change(
    cluster: JoinedOptions,
    name: NameArgument,
    on: Annotated[str | None, typer.Option(metavar="NODE,...", help=_ON)] = None,
    share: Annotated[str | None, typer.Option(metavar="PERCENT", help=_SHARE)] = None,
    timeout: TimeoutOption = "2h",
) -> None:
    """Change a filesystem's share of the disks, or move its metadata nodes, while it is in use."""
    if on is None and share is None:
        raise UserError("nothing to change: add --on or --share")
    local, machines, timeout_s = _existing(cluster), on and _machines(on), period_s("--timeout", timeout)
    _check_further(name, "it has the share that the others leave, and its nodes come and go with `shoal cluster`")
    if share is not None:
        trio.run(changing.set_share, local, name, _percent(share))
        left = filesystem_config.known(local.files).percent_of(FIRST)
        say(f"{name} has {_percent(share)} % of each disk, and {FIRST} {left} %")
    if on is not None:
        trio.run(changing.set_machines, local, name, machines or _machines(on), timeout_s)
        say(f"the metadata nodes of {name} are on {on}")


@app.command("list")
def list_filesystems(cluster: JoinedOptions, output: OutputOption = Format.TABLE) -> None:
    """List the filesystems, with their shares and machines. `shoal status` shows their health."""
    rows = as_rows(filesystems.table_of(_existing(cluster).config))
    if output is Format.TABLE:
        rows = [row | {"share": f"{row['share_percent']} %", "on": ",".join(row["machines"]) or None} for row in rows]
    print_rows(output, rows, _COLUMNS)


def as_rows(table: Filesystems) -> list[dict[str, Any]]:
    """The filesystems, as rows of JSON. Keys are only ever added."""
    first = {"name": FIRST, "state": "ready", "share_percent": table.percent_of(FIRST), "machines": [], "port": None}
    return [first] + [
        {"name": name, "state": one.stage.name.lower(), "share_percent": one.percent}
        | {"machines": list(one.machines), "port": one.port}
        for name, one in table.further.items()
    ]


@app.command()
def remove(cluster: JoinedOptions, name: NameArgument, yes: YesOption = False) -> None:
    """Remove a filesystem, and delete all its files, snapshots and trash. Its periodic dumps stay, but cannot bring
    the files back."""
    local = _existing(cluster)
    _check_further(name, "it has the cluster's authority, and ends with the cluster")
    filesystem_config.named(trio.run(changing.table_of, local), name)
    if not yes:
        try:
            status = call(local.of(name).reach(), ask_status)
            content = f"its {status.inodes - 1} files and directories, while {len(status.sessions)} clients use it"
        except* ShoalError:
            content = "all its files; it does not answer"
        confirm(f"This deletes the filesystem {name} with {content}")
    trio.run(changing.remove, local, name)
    say(f"filesystem {name} was removed: each machine deletes its part, one that is down when it is back")


@app.command()
def follow(context: typer.Context, cluster: JoinedOptions) -> None:
    """Start and remove this machine's servers as the filesystems need them, until SIGTERM. `shoal cluster start` runs
    this where it is needed."""
    # A unit names no state directory, and needs none.
    local = Installation(cluster.config, StateDir(cluster.state)) if cluster.config else _existing(cluster)
    daemon.run(with_upkeep(partial(servers.follow, local), local.files), context.obj)


def _existing(cluster: ClusterChoice) -> Installation:
    return Installation.existing(cluster.config, StateDir(cluster.state))


def _check_further(name: str, why: str) -> None:
    if name == FIRST:
        raise UserError(f"filesystem {FIRST}: {why}: name another")


def _machines(text: str) -> list[str]:
    names = text.replace(",", " ").split()
    if not 0 < len(names) <= _NODES_MAX or len(set(names)) < len(names):
        raise UserError(f"--on {text[:100]}: expected 1 to {_NODES_MAX} different machines, such as a,b,c")
    if len(names) % 2 == 0:
        say(f"{len(names)} metadata nodes survive no more failures than {len(names) - 1}")
    return names


def _percent(text: str) -> int:
    number = text.strip().removesuffix("%").strip()
    if not (number.isascii() and number.isdecimal() and len(number) < 3 and int(number)):
        raise UserError(f"--share {text[:40]}: expected a percentage of each disk from 1 to 99, such as 25%")
    return int(number)
