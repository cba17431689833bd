"""The commands of `shoal cluster`."""

import enum
import socket
import sys
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Annotated, Final

import trio
import typer

from shoalfs.base import ip_networks, values
from shoalfs.base.errors import UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.cli.cluster import (
    absences,
    addresses,
    cleartext,
    founding,
    join_token,
    joining,
    leaving,
    operating,
    readdressing,
    restoring,
    stopping,
    store_room,
    upgrading,
)
from shoalfs.cli.cluster.installation import Installation, MachineOptions
from shoalfs.cli.cluster.joining import check_cluster_name
from shoalfs.cli.filesystems import servers
from shoalfs.cli.filesystems.disks import naming
from shoalfs.cli.options import ClusterOptions, FilesystemOption, JoinedOptions, ServerStateOption, parsed
from shoalfs.cli.output import Format, OutputOption, print_json, print_line, print_rows
from shoalfs.cli.readable import date
from shoalfs.host import filesystems, joined
from shoalfs.host.connection import ClusterChoice, call
from shoalfs.host.state_dir import StateDir
from shoalfs.mds.client import renewal
from shoalfs.mds.messages.roster import check_name
from shoalfs.process import filesystem_config
from shoalfs.process.progress import metered, say

app = typer.Typer(rich_markup_mode=None)
token_app = typer.Typer(help="Manage join tokens. Each lets one machine join.", rich_markup_mode=None)
cert_app = typer.Typer(
    help="Manage the machines' certificates, which are renewed automatically.", rich_markup_mode=None
)
upgrade_app = typer.Typer(help="Upgrade to a new release while the cluster is in use.", rich_markup_mode=None)

_PORT: Final = 7400
_TOKEN_LIFE: Final = "24h"  # noqa: S105 - a duration
_LIFE_S_MIN: Final = 10
_LIFE_S_MAX: Final = 10 * 365 * 86_400


class Role(enum.StrEnum):
    METADATA = "metadata"
    STORAGE = "storage"
    CLIENT = "client"
    OPERATOR = "operator"


DiskOption = Annotated[
    list[str] | None, typer.Option("--disk", metavar="PATH", help="Mount point of a data disk; may be repeated.")
]
NameOption = Annotated[
    str | None,
    typer.Option("--name", metavar="NAME", help="Name of this machine in the cluster; default: the host name."),
]
AddressOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="HOST",
        help="IP address or DNS name at which other machines reach this one; needed if it has several. "
        "Repeat it to use several network ports.",
    ),
]
PortOption = Annotated[
    int,
    typer.Option(
        min=1, max=65_525, help="Port of the metadata node. The join service uses N+1, and the chunkserver N+10."
    ),
]
DataDirOption = Annotated[
    str | None,
    typer.Option(
        metavar="DIR",
        help="Directory for the metadata and the contents of small files, on a fast disk; default: mds in the --state "
        "directory.",
    ),
]
BackupDirOption = Annotated[
    str | None,
    typer.Option(metavar="DIR", help="New directory for periodic dumps, on another disk than the metadata."),
]
RackOption = Annotated[
    str, typer.Option(metavar="NAME", help="Rack of this machine. Copies are placed in different racks where possible.")
]
MachineArgument = Annotated[
    str, typer.Argument(metavar="NODE", help="Name of the machine, from `shoal cluster cert list`.")
]


@app.command()
def init(
    disk: DiskOption = None,
    cluster: Annotated[
        str, typer.Option(metavar="NAME", help="Name of the cluster, as in `shoal mount NAME: MNT`.")
    ] = "shoal",
    replicas: Annotated[int | None, typer.Option(min=1, max=8, help="Copies of each chunk; default: 2.")] = None,
    grow: Annotated[bool, typer.Option("--grow", help="Convert the `shoal up` cluster, keeping its files.")] = False,
    certificate_life: Annotated[
        str,
        typer.Option(metavar="TIME", help="Validity period of certificates. They are renewed after two thirds of it."),
    ] = "365d",
    name: NameOption = None,
    address: AddressOption = None,
    port: PortOption = _PORT,
    data_dir: DataDirOption = None,
    backup_dir: BackupDirOption = None,
    rack: RackOption = "",
    state: ServerStateOption = None,
) -> None:
    """Create a cluster on this machine: its certificate authority, configuration and services. Prints the command with
    which the next machine joins."""
    options = replace(_machine_options(name, address, disk, port, data_dir, rack), backup_dir=backup_dir)
    life_s = _seconds("--certificate-life", certificate_life, _LIFE_S_MIN)
    local = Installation.named(check_cluster_name(cluster), StateDir(state))
    if not grow:
        founding.create(local, options, replicas or 2, life_s)
    elif replicas or data_dir:
        raise UserError("--grow keeps the metadata and the pools as they are: leave out --data-dir and --replicas")
    else:
        founding.grow(local, options, life_s)
    say(store_room.describe(local.load().mds))
    say(
        f"cluster {cluster} is running: mount it with `shoal mount -d {cluster}: MNT`. On the next machine, run this "
        "and add its --disk:"
    )
    _print_joins(local, Role.METADATA, _TOKEN_LIFE, 1)


@app.command()
def join(
    token: Annotated[
        str,
        typer.Argument(
            metavar="TOKEN", help="Join token, from `shoal cluster token create`; -: read it from standard input."
        ),
    ],
    disk: DiskOption = None,
    name: NameOption = None,
    address: AddressOption = None,
    port: PortOption = _PORT,
    data_dir: DataDirOption = None,
    backup_dir: BackupDirOption = None,
    rack: RackOption = "",
    reader: Annotated[
        bool, typer.Option("--reader", help="With a token for metadata: the node answers reads, and never votes.")
    ] = False,
    spare: Annotated[
        bool, typer.Option("--spare", help="With a token for metadata: only for the nodes of further filesystems.")
    ] = False,
    state: ServerStateOption = None,
) -> None:
    """Join a cluster in the role that the token grants, and set up this machine's certificate, configuration and
    services. A failed join can be repeated. A member can join again to get a role with more rights."""
    parsed = join_token.read(sys.stdin) if token == "-" else join_token.parse(token)  # noqa: S105
    if parsed.name and name not in (None, parsed.name):
        raise UserError(f"token: it is for the name {parsed.name}: leave out --name")
    options = _machine_options(name or parsed.name, address, disk, port, data_dir, rack)
    options = replace(options, is_reader=reader, is_spare=spare, backup_dir=backup_dir)
    local = joining.join(parsed, options, StateDir(state))
    if parsed.role == Role.METADATA:
        say(store_room.describe(local.load().mds))
    say(f"joined {local.name} as {parsed.role}: mount it with `shoal mount -d {local.name}: MNT`")
    if parsed.role == Role.METADATA and not (reader or spare) and (nodes := _voting_nodes(local)) % 2 == 0:
        say(f"{nodes} metadata nodes survive no more failures than {nodes - 1}: run `shoal cluster add-metadata`")


@app.command("address")
def set_addresses(
    cluster: JoinedOptions,
    hosts: Annotated[
        list[str] | None,
        typer.Argument(metavar="[HOST]...", help="All IP addresses or DNS names of this machine, one for each port."),
    ] = None,
) -> None:
    """Print this machine's addresses, or replace them and restart its servers. The cluster knows a machine by its first
    address, so another first one moves it. A command that has failed can be repeated."""
    local = _existing(cluster)
    if hosts:
        readdressing.change(local, hosts)
    for host in readdressing.current(local):
        print_line(host)


@app.command("add-metadata")
def add_metadata(cluster: JoinedOptions, output: OutputOption = Format.TABLE) -> None:
    """Print the join commands that grow the metadata group to 3 nodes, or to 5, so that it survives one more failure.
    Run each command on a new machine, or on one that has joined as storage."""
    local = _existing(cluster)
    nodes = _voting_nodes(local)
    missing = 1 + nodes % 2
    say(
        f"for {nodes + missing} metadata nodes, of which {(nodes + missing) // 2} may fail, run each line on a machine:"
    )
    _print_joins(local, Role.METADATA, _TOKEN_LIFE, missing, output)


@app.command()
def remove(cluster: JoinedOptions, node: MachineArgument) -> None:
    """Remove a machine from the cluster, whether or not it is running. This waits until its data has moved to other
    machines, removes its metadata node, and revokes its certificate."""
    machine = trio.run(operating.remove, _existing(cluster), node)
    keys = "; until then it still has the key of the certificate authority" if machine.role == Role.METADATA else ""
    say(f"{node} was removed: run `shoal cluster leave` there{keys}")


@app.command()
def readmit(cluster: JoinedOptions, node: MachineArgument, output: OutputOption = Format.TABLE) -> None:
    """Print the command with which a reinstalled machine joins again, with the data on its disks. This revokes its old
    certificate and removes its old metadata node."""
    local = _existing(cluster)
    if node == local.machine:
        raise UserError(f"{node} is this machine: run this on another metadata or operator machine")
    machine = trio.run(partial(operating.remove, local, node, keeps_targets=True))
    say(f"run this on {node}, with the same --name, --address and --disk as before:")
    bound = node if machine.role == Role.CLIENT else ""  # only clients have grants, and these need a token for the name
    _print_joins(local, Role(machine.role), _TOKEN_LIFE, 1, output, bound)


@app.command()
def restore(
    cluster: JoinedOptions,
    dump: Annotated[
        str | None,
        typer.Argument(metavar="FILE", help="Output of `shoal dump`, or a periodic dump; -: standard input."),
    ] = None,
    rejoin: Annotated[
        bool, typer.Option("--rejoin", help="Copy the metadata from the machine that was restored, instead of FILE.")
    ] = False,
    filesystem: FilesystemOption = None,
) -> None:
    """Restore the metadata from a dump, and start this machine's servers. First stop all metadata machines; then run
    this with FILE on one, and with --rejoin on the others. The previous metadata is kept in a subdirectory. A further
    filesystem that had no node on this machine gets its only one here."""
    if rejoin == (dump is not None):
        raise UserError("restore: name a FILE on the first metadata machine, or give --rejoin on the others")
    local = _existing(cluster, filesystem)
    if dump is None:
        restoring.rejoin(local)
        return
    with nullcontext(sys.stdin.buffer) if dump == "-" else open(dump, "rb") as file, metered("loading", file) as read:
        restoring.from_dump(local, read)
    which = f" --filesystem {local.filesystem or FIRST}" if local.further() else ""
    if not local.filesystem:
        say(f"on each other metadata machine, run `shoal cluster restore --rejoin{which}`")
    elif others := set(filesystem_config.known(local.files).further[local.filesystem].machines) - {local.machine}:
        say(f"on {', '.join(sorted(others))}, run `shoal cluster restore --rejoin{which}`")
    say(f"no chunk is deleted until `shoal gc release{which}`: check first, with `shoal fsck{which}`")


@app.command()
def leave(
    cluster: JoinedOptions,
    purge: Annotated[bool, typer.Option("--purge", help="Also delete this machine's metadata and chunks.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --purge: do not ask for confirmation.")] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Leave without contacting the cluster, even if it needs this machine or a mount has uncommitted "
            "changes. The certificate is not revoked.",
        ),
    ] = False,
) -> None:
    """Remove a cluster's mounts, services, keys and configuration from this machine, and revoke its certificate. If the
    machine runs servers, remove it with `shoal cluster remove` first."""
    if cluster.config is None and not joined.configs() and (left := leaving.drop_half_joined()):
        say(f"removed {', '.join(left)}, left over from an unfinished join")
        return
    local = _existing(cluster)
    if purge and not yes:
        if not sys.stdin.isatty():
            raise UserError(f"--purge: deletes this machine's data of cluster {local.name}: add --yes to confirm")
        typer.confirm(f"Delete this machine's metadata and chunks of cluster {local.name}?", abort=True, err=True)
    leaving.leave(local, purge=purge, force=force)


@app.command()
def start(cluster: JoinedOptions, filesystem: FilesystemOption = None) -> None:
    """Start this machine's servers if they are not running, after installing or updating their services. Without
    systemd, run this after each reboot."""
    local = _existing(cluster, filesystem)
    local.services.update(local.all_kinds())
    if local.filesystem:
        servers.settle(local.of(FIRST), local.filesystem)
        return
    restoring.check_has_metadata(local)
    if not local.services.is_installed(local.all_kinds()):
        local.install()
    try:
        local.services.start(local.kinds())
    finally:
        if filesystem is None:
            servers.start_all(local)


@app.command()
def stop(
    cluster: JoinedOptions,
    back_in: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Do not re-replicate this machine's data within this time, such as 1h."),
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Stop without checking the other servers, as when you stop all of them.")
    ] = False,
    filesystem: FilesystemOption = None,
) -> None:
    """Stop this machine's servers. The machine remains a member, and its mounts stay mounted. While another server is
    down or catching up, this is refused if it would end the quorum or stop the last copy of any data."""
    back_in_ms = None if back_in is None else absences.back_in_ms(back_in)
    stopping.stop(_existing(cluster, filesystem), force=force, back_in_ms=back_in_ms, is_alone=filesystem is not None)


app.add_typer(token_app, name="token")
app.add_typer(cert_app, name="cert")
app.add_typer(upgrade_app, name="upgrade")


@token_app.command("create")
def create_token(
    cluster: JoinedOptions,
    role: Annotated[
        Role,
        typer.Argument(
            metavar="ROLE",
            help="Role of the machine: metadata, storage, client, or operator (a client that may run all commands).",
        ),
    ],
    life: Annotated[str, typer.Option(metavar="TIME", help="How long the token is valid.")] = _TOKEN_LIFE,
    name: Annotated[
        str | None,
        typer.Option(
            "--name",
            metavar="NAME",
            help="Bind the token to this machine name; required if the name has grants. A client without grants can "
            "access all files until `shoal client enforce`.",
        ),
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create a token, and print the command with which one machine joins. The token is a secret, and is shown only
    once."""
    try:
        bound = "" if name is None else check_name(name)
    except ValueError as error:
        raise UserError(f"--name: {error}") from error
    local = _existing(cluster)
    _print_joins(local, role, life, 1, output, bound)
    if role is Role.CLIENT and (warning := trio.run(operating.full_access_warning, local, bound)):
        say(warning)


@token_app.command("list")
def list_tokens(cluster: JoinedOptions, output: OutputOption = Format.TABLE) -> None:
    """List the tokens that are still valid."""
    rows = operating.token_rows(trio.run(operating.roster_and_status, _existing(cluster))[0])
    print_rows(output, rows, {"id": "token", "role": "role", "expires_ns": "expires"})


@token_app.command("revoke")
def revoke_token(
    cluster: JoinedOptions,
    token: Annotated[
        str, typer.Argument(metavar="ID", help="Token id from `shoal cluster token list`, or the whole token.")
    ],
) -> None:
    """Revoke a token."""
    ident = join_token.parse(token).id if "-" in token else token
    trio.run(operating.revoke_token, _existing(cluster), ident)
    say(f"token {ident} was revoked")


@cert_app.command("list")
def list_certificates(cluster: JoinedOptions, output: OutputOption = Format.TABLE) -> None:
    """List all machines, with their roles and the expiry dates of their certificates."""
    rows = operating.certificate_rows(trio.run(operating.roster_and_status, _existing(cluster))[0])
    titles = {"name": "machine", "role": "role", "address": "address", "state": "certificate", "ends_ns": "ends"}
    print_rows(output, rows, titles)


@cert_app.command("renew")
def renew_certificate(cluster: JoinedOptions) -> None:
    """Renew this machine's certificate now, even if it has expired. Servers and mounts renew it automatically."""
    files = _existing(cluster).files
    trio.run(renewal.check_clock, files)
    trio.run(renewal.note_nodes, files)
    renewed = trio.run(renewal.renew, files)
    say(f"{files.cert} is valid until {date(renewed.ends_s * 10**9)}")


@cert_app.command("revoke")
def revoke_certificate(cluster: JoinedOptions, node: MachineArgument) -> None:
    """Revoke a machine's certificate. Within seconds all servers close its connections and refuse new ones."""
    trio.run(operating.revoke_certificate, _existing(cluster), node)
    say(f"the certificate of {node} was revoked")


@app.command("cleartext")
def set_cleartext(
    cluster: ClusterOptions,
    networks: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NETWORK]...", help="Trusted network, such as 10.1.0.0/16. Replaces the earlier ones."),
    ] = None,
    off: Annotated[bool, typer.Option("--off", help="Encrypt everywhere again, also on open connections.")] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Send file data without encryption within trusted networks, which saves processor time. Whoever can see their
    packets can read that data, and whoever can change them can read and forge any file's data. Without arguments,
    show the networks."""
    if off and networks:
        raise UserError("--off is for all networks: to drop one, name the others without --off")
    try:
        wanted = ip_networks.checked(networks or ()) if off or networks else None
    except ValueError as error:
        raise UserError(str(error)) from error
    setting = call(first := cluster.first(), partial(cleartext.change, wanted))
    for reach in cluster.further(first) if wanted is not None else ():
        with naming(reach.filesystem):
            setting["chunkservers_behind"] += call(reach, partial(cleartext.change, wanted))["chunkservers_behind"]
    (print_json if output is Format.JSON else cleartext.show)(setting)


@upgrade_app.command("status")
def upgrade_status(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """Show the version of the cluster and of its servers and clients, and what `finish` still waits for."""
    versions = upgrading.as_json(upgrading.of_all(cluster, finish=False))
    (print_json if output is Format.JSON else upgrading.show)(versions)


@upgrade_app.command("finish")
def finish_upgrade(cluster: ClusterOptions) -> None:
    """Enable the features of the new release. Refused until all servers and clients run it. Afterwards they cannot be
    downgraded."""
    found = upgrading.of_all(cluster, finish=True)
    say(f"the cluster has version {found.cluster_version}, with all its features")


def _existing(cluster: ClusterChoice, filesystem: str | None = None) -> Installation:
    local = Installation.existing(cluster.config, StateDir(cluster.state))
    return local if filesystem is None else Installation(filesystems.config_of(local.config, filesystem), local.state)


def _voting_nodes(local: Installation) -> int:
    return len(trio.run(operating.roster_and_status, local)[1].raft.voting)


def _machine_options(
    name: str | None, given: list[str] | None, disks: list[str] | None, port: int, data_dir: str | None, rack: str
) -> MachineOptions:
    try:
        hosts = addresses.checked(given or ())
    except ValueError as error:
        raise UserError(f"--{error}") from error
    try:
        if rack:
            check_name(rack)
        name, first = check_name(name or socket.gethostname()), hosts[0] if hosts else None
        return MachineOptions(name, first, disks or (), port, data_dir, rack, more_addresses=hosts[1:])
    except ValueError as error:
        raise UserError(f"{error}: choose another with --name or --rack") from error


def _seconds(option: str, text: str, least_s: int) -> int:
    found_s = parsed(option, text, values.duration_s)
    if not least_s <= found_s <= _LIFE_S_MAX:
        raise UserError(f"{option} {text}: expected {least_s}s to {_LIFE_S_MAX // 86_400}d")
    return found_s


def _print_joins(
    local: Installation, role: Role, life: str, count: int, output: Format = Format.TABLE, name: str = ""
) -> None:
    tokens = trio.run(operating.create_tokens, local, role.value, _seconds("--life", life, 1), count, name)
    if output is Format.JSON:
        print_json(operating.new_token_rows(tokens))
        return
    for token in tokens:
        print_line(f"shoal cluster join {token}")
