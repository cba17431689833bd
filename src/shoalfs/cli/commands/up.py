"""`shoal up`: starts a whole cluster on this machine and mounts it.

Each start writes the run record, and then waits for the process. So the command can be repeated, also after a crash in
the middle: it finds the records, leaves running processes alone, and starts the others.
"""

import os
import secrets
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Annotated, Final

import msgspec
import trio
import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.cli.commands import s3
from shoalfs.cli.commands.down import end_mount, stop_all, stop_servers
from shoalfs.cli.options import StateOption
from shoalfs.cli.output import print_line, print_table
from shoalfs.cli.reports.host_checks import cannot_mount
from shoalfs.cli.reports.this_machine import ThisMachine
from shoalfs.fs.holder.status import wait_for_killed
from shoalfs.host import joined, local_cluster, mountpoint, processes
from shoalfs.host.connection import Operator, Reach, call, locate, own_name
from shoalfs.host.state_dir import ClusterRecord, RunRecord, StateDir
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import open_session
from shoalfs.process.config import render
from shoalfs.process.progress import say
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello

READY_S: Final = 60.0  # a metadata node that replays a long journal is the slowest to start
TARGETS_S: Final = 15.0  # a target registers with the metadata service a second after its server has started
_WATCH_S: Final = 1.0
_S3: Final = "s3"
_TIERS: Final = "tier"
_UI: Final = "ui"
_UI_ADDRESS: Final = ("run", "ui.address")

MetricsOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Serve metrics, on consecutive ports from this one, one per process; '': no metrics.",
    ),
]
NoMountOption = Annotated[
    bool, typer.Option("--no-mount", help="In place of MNT: mount nothing. The Python client and S3 need no FUSE.")
]
UiOption = Annotated[bool, typer.Option("--ui/--no-ui", help="Serve the web page of `shoal ui` on a free port.")]
NamesOption = Annotated[
    str | None,
    typer.Option(
        metavar="WHEN",
        help="The mount option `names`, which sets when directory changes reach the disk: ordered (default) or "
        "durable.",
    ),
]
CloseOption = Annotated[
    str | None,
    typer.Option(
        metavar="WHEN",
        help="The mount option `close`, which sets what closing a file waits for: ordered (default), early, "
        "commit or durable.",
    ),
]


def up(
    mnt: Annotated[str | None, typer.Argument(metavar="MNT", help="Mount point: an empty directory.")] = None,
    nodes: Annotated[int | None, typer.Option(help="Number of chunkservers; default: 2.")] = None,
    replicas: Annotated[
        int | None, typer.Option(help="Copies of each chunk; default: 2, or 1 with one chunkserver.")
    ] = None,
    mds: Annotated[int | None, typer.Option(help="Number of metadata nodes, 1 or 3; default: 1.")] = None,
    state: StateOption = None,
    mkdir: Annotated[bool, typer.Option("--mkdir", help="Create MNT if it is missing.")] = False,
    no_mount: NoMountOption = False,
    with_s3: Annotated[
        bool, typer.Option("--s3", help=f"Also serve the top-level directories as S3 buckets, at {s3.LISTEN}.")
    ] = False,
    s3_listen: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Like --s3, but listen on this address.")
    ] = None,
    with_tiers: Annotated[
        bool, typer.Option("--tiers", help="Also run the tiering policies that `shoal tier policy` sets.")
    ] = False,
    with_ui: UiOption = True,
    metrics: MetricsOption = None,
    names: NamesOption = None,
    close: CloseOption = None,
    background: Annotated[
        bool, typer.Option("-d", "--daemon", help="Run in the background, and return once the filesystem is mounted.")
    ] = False,
) -> None:
    """Start a cluster on this machine and mount it. If the cluster already exists, start those of its processes that
    are not running."""
    point, directory = _point_of(mnt, no_mount), StateDir(state)
    if served := joined.served_from(directory):
        raise UserError(f"state: {directory.path}: is in use for {served}: run `shoal cluster start`, or use --state")
    cluster = settle(directory.cluster, mds, nodes, replicas, directory.path)
    cluster = _with_mode(directory, _with_metrics(directory, cluster, metrics), "names", names)
    cluster = _with_mode(directory, cluster, "close", close)
    daemons = local_cluster.servers(directory, cluster)  # before anything is created: paths may be too long
    directory.create()
    with directory.locked():
        # Checked before any server starts, so that a mistake leaves nothing running. A running mount is checked only
        # afterwards, because it does not respond without servers.
        if point and not _mounts_of(directory) and _make_ready(directory, point, mkdir):
            cluster = msgspec.structs.replace(cluster, made_points=(*cluster.made_points, point))
        directory.write_cluster(cluster)
        with _stopping_what_it_started(directory):
            _start_servers(directory, daemons)
            _wait_targets(directory, cluster.nodes)
            _own_root(directory)
            if point and not _is_mounted(directory, point):
                _make_ready(directory, point, mkdir)
                _start_mount(directory, cluster, point)
            _start_s3(directory, s3_listen or (s3.LISTEN if with_s3 else None))
            _start_tiers(directory, is_wanted=with_tiers)
            if with_ui:
                _start_ui(directory)
    if point:
        mountpoint.wait_answers(point, READY_S)  # the servers go on even if it does not
    _report(directory, point)
    if not background:
        _stay(directory, point)


def _point_of(mnt: str | None, no_mount: bool) -> str:
    """The absolute mount point; empty: none. Raises UserError."""
    if mnt is None and not no_mount:
        raise UserError("missing argument 'MNT': shoal up: see shoal up --help")
    if mnt is not None and no_mount:
        raise UserError(f"--no-mount: {mnt}: a mount point was named too: leave one of them out")
    return "" if mnt is None else mountpoint.absolute(mnt)


def _with_metrics(directory: StateDir, cluster: ClusterRecord, metrics: str | None) -> ClusterRecord:
    """Return the cluster's record with this address for metrics; unchanged for None.

    Raises UserError if processes run with another address.
    """
    if metrics is None or metrics == cluster.metrics:
        return cluster
    if any(processes.is_running(record.process) for record in directory.records()):
        raise UserError(f"--metrics {metrics}: the cluster runs with {cluster.metrics or 'none'}: shoal down first")
    return msgspec.structs.replace(cluster, metrics=metrics)


def _with_mode(directory: StateDir, cluster: ClusterRecord, key: str, value: str | None) -> ClusterRecord:
    """Return the cluster's record with this mode; unchanged for None.

    Raises UserError for an unknown value, and if the mount runs with another.
    """
    if value is None or value == getattr(cluster, key):
        return cluster
    if value not in local_cluster.MODES[key]:
        raise UserError(f"--{key} {value}: expected {' or '.join(local_cluster.MODES[key])}")
    if _mounts_of(directory):
        raise UserError(f"--{key} {value}: the cluster is mounted with {getattr(cluster, key)}: shoal down first")
    return msgspec.structs.replace(cluster, **{key: value})


@contextmanager
def _stopping_what_it_started(directory: StateDir) -> Iterator[None]:
    """Stop what the block has started, if the block fails. Processes that ran before continue."""
    ran = [record.name for record in directory.records() if processes.is_running(record.process)]
    try:
        yield
    except BaseException:
        stop_servers(directory, spare=ran)
        raise


def _share(where: str, nodes: int) -> int:
    """Each target's share of the free space on the disk where ``where`` is, or will be, in whole MiB."""
    while not os.path.exists(where):
        where = os.path.dirname(where)
    space = os.statvfs(where)
    return max(1, space.f_bavail * space.f_frsize // nodes // MIB) * MIB


def settle(
    made: ClusterRecord | None, mds: int | None, nodes: int | None, replicas: int | None, where: str
) -> ClusterRecord:
    """How the cluster was made, or is to be made. Raises UserError if the options differ from how it was made."""
    if made is None:
        nodes = 2 if nodes is None else nodes
        wanted = ClusterRecord(
            cluster_id=secrets.token_hex(16),
            mds=1 if mds is None else mds,
            nodes=nodes,
            replicas=min(2, nodes) if replicas is None else replicas,
            target_bytes=_share(where, max(1, nodes)),
        )
        local_cluster.check(wanted)
        return wanted
    for option, asked, has in (
        ("--mds", mds, made.mds),
        ("--nodes", nodes, made.nodes),
        ("--replicas", replicas, made.replicas),
    ):
        if asked is not None and asked != has:
            raise UserError(
                f"{option} {asked}: {where}: this cluster was created with {has}: leave the option out, "
                "or create another cluster with --state DIR"
            )
    return made


def _start_servers(directory: StateDir, daemons: list[local_cluster.Daemon]) -> None:
    """Start the servers that do not run: first all metadata nodes, which need each other, then all chunkservers."""
    running = {record.name for record in directory.records() if processes.is_running(record.process)}
    for kind in ("mds", "chunkserver"):
        missing = [daemon for daemon in daemons if daemon.kind == kind and daemon.name not in running]
        starting = [_start(directory, daemon) for daemon in missing]
        for daemon, process in zip(missing, starting, strict=True):
            process.wait_ready(READY_S)
            say(f"started {daemon.name}  pid {process.process.pid}")


def _wait_targets(directory: StateDir, nodes: int) -> None:
    """Wait until the metadata service counts every target as up, because no file can be stored before. A target that
    does not come up is reported and left to `shoal status`; the others may be enough."""
    up = call(locate(None, None, directory.path), partial(_count_up, nodes))
    if up < nodes:
        say(f"only {up} of {nodes} targets are up after {TARGETS_S:g} s: `shoal status` shows which are down")


async def _count_up(nodes: int, operator: Operator) -> int:
    deadline = trio.current_time() + TARGETS_S
    while True:
        targets = (await operator.leader.call(m.GET_MAP, m.GetMap())).body.targets
        # A target that an operator drains or took out does not come up by itself, so it is not waited for.
        up = sum(target.state is not m.TargetState.DOWN for target in targets)
        if up >= nodes or trio.current_time() >= deadline:
            return up
        await trio.sleep(0.05)


def _own_root(directory: StateDir) -> None:
    """Give the root directory to this user, if it is still empty and belongs to root, as in a new filesystem."""
    if os.geteuid() != 0:
        reach = locate(None, None, directory.path)
        call(reach, partial(_chown_unused_root, reach))


async def _chown_unused_root(reach: Reach, operator: Operator) -> None:
    root = (await operator.leader.call(m.GETATTR, m.GetAttr(ROOT_INODE))).body.inode
    if root.uid != 0 or root.size_bytes:
        return
    hello = Hello(cluster_id=reach.cluster_id, role=m.CLIENT, name=own_name())
    request = m.SetAttr(m.ROOT_CREDENTIALS, ROOT_INODE, uid=os.geteuid(), gid=os.getegid())
    async with (
        open_network(reach.carriers(), hello) as network,
        open_session(network, reach.mds, own_name()) as session,
    ):
        [(outcome, _)], _ = await session.change(m.Op.SETATTR, [request], m.Entry)
    if isinstance(outcome, ShoalError):
        raise outcome


def _start(directory: StateDir, daemon: local_cluster.Daemon) -> processes.Starting:
    arguments = daemon.arguments(_write_config(directory, daemon.name, daemon.tables))
    return directory.start(daemon.name, daemon.kind, arguments, address=daemon.address)


def _write_config(directory: StateDir, name: str, tables: Mapping[str, Mapping[str, object]]) -> str:
    path = directory.at("conf", f"{name}.toml")
    with open(path, "w", encoding="utf-8") as file:
        file.write(render(tables))
    return path


def _start_mount(directory: StateDir, cluster: ClusterRecord, point: str) -> None:
    kind = local_cluster.MOUNT
    config_path = _write_config(directory, kind, local_cluster.mount_tables(directory, cluster))
    arguments = ["mount", "--config", config_path, "--state", directory.path, point]
    starting = directory.start(kind, kind, arguments, point=point)
    starting.wait_ready(READY_S)
    mountpoint.wait_answers(point, READY_S)
    say(f"mounted {point}  pid {starting.process.pid}")


def _start_s3(directory: StateDir, listen: str | None) -> None:
    """Start the S3 gateway at ``listen``, unless it runs. None: where it was, if there was one. Raises UserError if it
    runs at another address."""
    known = _record_of(directory, _S3)
    if known is not None and processes.is_running(known.process):
        if listen not in (None, known.address):
            raise UserError(f"--s3-listen {listen}: the gateway runs at {known.address}: shoal down first")
        return
    listen = listen or (known.address if known is not None else None)
    if listen is None:
        return
    _start_beside(directory, _S3, ["s3", "serve", "--listen", listen, "--state", directory.path, "/"], listen)


def _start_tiers(directory: StateDir, *, is_wanted: bool) -> None:
    """Start `shoal tier run` if it is requested now or was earlier, unless it is running."""
    known = _record_of(directory, _TIERS)
    if (known is not None or is_wanted) and not (known is not None and processes.is_running(known.process)):
        _start_beside(directory, _TIERS, ["tier", "run", "--state", directory.path], "")


def _start_ui(directory: StateDir) -> None:
    """Start `shoal ui`, unless it runs. It asks the cluster nothing until it is opened, and the cluster works without
    it."""
    if _page_address(directory):
        return
    arguments = ["ui", "--on-demand", "--address-file", directory.at(*_UI_ADDRESS), "--state", directory.path]
    try:
        directory.start(_UI, _UI, arguments, address="the web page").wait_ready(READY_S)
    except ShoalError as error:
        directory.remove_record(_UI)
        say(f"no web page: {error}")


def _page_address(directory: StateDir) -> str:
    """Return the address of the cluster's page; empty unless `shoal ui` runs."""
    known = _record_of(directory, _UI)
    if known is None or not processes.is_running(known.process):
        return ""
    try:
        with open(directory.at(*_UI_ADDRESS), encoding="utf-8") as file:
            return file.read().strip()
    except FileNotFoundError:
        return "its address was removed: `shoal ui` serves another"


def _record_of(directory: StateDir, kind: str) -> RunRecord | None:
    return next((record for record in directory.records() if record.kind == kind), None)


def _start_beside(directory: StateDir, kind: str, arguments: list[str], address: str) -> None:
    """Start one more process, which needs the servers."""
    starting = directory.start(kind, kind, arguments, address=address)
    starting.wait_ready(READY_S)
    say(f"started {kind}  pid {starting.process.pid}")


def _mounts_of(directory: StateDir) -> list[RunRecord]:
    """The mount's record, if its process runs."""
    return [
        record
        for record in directory.records()
        if record.kind == local_cluster.MOUNT and processes.is_running(record.process)
    ]


def _is_mounted(directory: StateDir, point: str) -> bool:
    """Whether the cluster is mounted at ``point``. If a mount is just ending, this waits for its end. One that is
    silent is left running: it may only wait for the servers, and it holds what programs have written.

    Raises UserError if the cluster is mounted elsewhere.
    """
    for record in _mounts_of(directory):
        if mountpoint.condition(record.point) not in (mountpoint.Condition.SHOAL, mountpoint.Condition.SILENT):
            if loss := end_mount(directory, record):
                say(loss)
        elif record.point == point:
            return True
        else:
            raise UserError(
                f"mount point: {point}: this cluster is mounted at {record.point}: "
                f"shoal umount {record.point} first, or add a mount with `shoal mount`"
            )
    return False


def _report(directory: StateDir, point: str) -> None:
    rows = [
        (record.name, record.process.pid, record.point or record.address, record.log) for record in directory.records()
    ]
    print_table(("process", "pid", "serves", "log"), rows)
    option = "" if directory.path == StateDir().path else f" --state {directory.path}"
    print_line()
    if address := _page_address(directory):
        print_line(f"page: {address}")
    first = f"df -h {point} | " if point else ""
    print_line(f"next: {first}shoal status{option} | shoal fsck{option} | shoal down{option}")


def _stay(directory: StateDir, point: str) -> None:
    """Watch the processes until Ctrl-C or SIGTERM, then stop everything. Returns early if another command has stopped
    it."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    say(f"shoalfs serves {point}; Ctrl-C unmounts it and stops the cluster" if point else "Ctrl-C stops the cluster")
    reported: set[str] = set()
    try:
        while records := directory.records():
            ended = {record.name: record.log for record in records if not processes.is_running(record.process)}
            for name in sorted(ended.keys() - reported):
                say(f"{name} has ended: read {ended[name]}; `shoal up` in another terminal restarts it")
            reported = set(ended)
            time.sleep(_WATCH_S)
    except KeyboardInterrupt:
        say("stopping")
        with directory.locked():
            stop_all(directory)


def _make_ready(directory: StateDir, point: str, mkdir: bool) -> bool:
    if trouble := cannot_mount(ThisMachine()):
        raise UserError(f"{trouble}; or use `shoal up --no-mount` and the Python client")
    wait_for_killed(directory.session_file(point))
    return mountpoint.make_ready(point, create=mkdir)
