"""`shoal mount` and `shoal umount`."""

import dataclasses
import os
import signal
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer
from msgspec.structs import replace

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.snapshot_numbers import path_of
from shoalfs.cli.options import ConfigOption, StateOption, seconds_option
from shoalfs.fs.holder.status import is_upgrade, wait_for_killed
from shoalfs.host import (
    commit_check,
    joined,
    local_cluster,
    mountinfo,
    mountpoint,
    processes,
    shutdown_order,
    unmounting,
    usable_mounts,
)
from shoalfs.host.connection import LEADER_TIMEOUT_MS, carriers_of, locate, own_name
from shoalfs.host.mount_options import ALL, parse_options
from shoalfs.host.stale_session import end_session
from shoalfs.host.state_dir import StateDir
from shoalfs.process import daemon
from shoalfs.process.config import Config, HostPort, MountTable
from shoalfs.process.progress import say
from shoalfs.process.settings import Settings

if TYPE_CHECKING:
    from shoalfs.fs.fuse.mount import MountOptions

_EXIT_S: Final = 10.0
_MARGIN_S: Final = 15.0  # extra time, so that a mount which finds no cluster can report the cause itself

WaitOption = Annotated[float, seconds_option("--wait", 0, 86_400, "Seconds to wait for the cluster.")]


def mount(
    context: typer.Context,
    places: Annotated[
        list[str],
        typer.Argument(
            metavar="[SOURCE] MNT",
            help="The cluster's name or the addresses of its metadata nodes, and an empty directory to mount on.",
        ),
    ],
    background: Annotated[
        bool, typer.Option("-d", "--daemon", help="Run in the background, and return once the filesystem is mounted.")
    ] = False,
    wait_s: WaitOption = 30.0,
    options: Annotated[
        str,
        typer.Option(
            "-o",
            metavar="OPTIONS",
            help="Mount options, separated by commas: keys of [mount] and [tls] as key=value, such as subdir=PATH, "
            "snapshot=NAME or ca=FILE, and ro, noexec, nolock. "
            "With all, each filesystem of the cluster is mounted on MNT/NAME.",
        ),
    ] = "",
    config: ConfigOption = None,
    state: StateOption = None,
    mkdir: Annotated[bool, typer.Option("--mkdir", help="Create MNT if it is missing.")] = False,
) -> None:
    """Mount a cluster. SOURCE is "NAME:" or "NAME:/DIRECTORY" for a cluster that this machine has joined, with
    NAME/FILESYSTEM for one of several filesystems. Or it is a comma-separated list of metadata nodes, each
    "unix:/path" or "tcp:host:port"."""
    if len(places) > 2:
        raise typer.BadParameter("expected [SOURCE] MNT", param_hint="MNT")
    point = mountpoint.absolute(places[-1])
    source = places[0].removeprefix(mountinfo.SOURCE_PREFIX) if len(places) == 2 else None
    if source is None:
        config = config or joined.default_config(StateDir(state))
    elif named := joined.split_source(source):
        source, config, options = None, named[0], f"{options},subdir={named[1]}" if named[1] else options
    if ALL in options.split(","):
        _mount_all(
            None if source else config, point, options, state, wait_s, None if background else context.obj, mkdir
        )
        return
    settings, options = _settings(source, config, state, options)
    if not is_upgrade():
        from shoalfs.cli.reports.this_machine import require_fuse

        require_fuse()
        wait_for_killed(StateDir(state).session_file(point))
        mountpoint.make_ready(point, create=mkdir)
    arguments = _arguments(",".join(settings.config.mount.mds), point, options, config, state, wait_s)
    if background:
        mount_in_background(arguments, point, StateDir(state), wait_s)
    else:
        _serve(settings, arguments, point, StateDir(state), context.obj, wait_s)


def _settings(source: str | None, config: str | None, state: str | None, options: str) -> tuple[Settings, str]:
    """The settings of a mount, and its options with those that `shoal up` has chosen."""
    overrides = parse_options(options)
    if source is not None:
        overrides["mount.mds"] = source.split(",")
    settings = Settings("mount", config, overrides)
    if not settings.config.mount.mds:
        reach = locate(None, config, state)
        overrides |= {"mount.mds": list(reach.mds), "cluster.id": reach.cluster_id.hex() or None}
        if config is None and (local := StateDir(state).cluster) is not None:
            modes = [f"{key}={getattr(local, key)}" for key in local_cluster.MODES if f"mount.{key}" not in overrides]
            overrides, options = overrides | parse_options(",".join(modes)), ",".join([options, *modes]).strip(",")
        settings = Settings("mount", config, overrides)
    if settings.config.mount.snapshot:
        settings = Settings("mount", config, overrides | _for_snapshot(settings.config.mount))
    return settings, options


def _mount_all(
    config: str | None,
    point: str,
    options: str,
    state: str | None,
    wait_s: float,
    readiness: daemon.Readiness | None,
    mkdir: bool,
) -> None:
    """Mount each filesystem below ``point``; without ``readiness``, from a process in the background."""
    from shoalfs.cli.filesystems import mounting
    from shoalfs.cli.reports.this_machine import require_fuse
    from shoalfs.mds.client.machine_upkeep import with_upkeep

    if config is None:
        raise UserError("mount: -o all: name a cluster that this machine has joined, as in `shoal:`")
    each, state = ",".join(one for one in options.split(",") if one != ALL), state and os.path.abspath(state)
    request = mounting.Request(os.path.abspath(config), point, each, state, wait_s)
    files = request.settings().cluster.files
    require_fuse()
    mountpoint.make_ready(point, create=mkdir)
    if readiness is not None:
        daemon.run(with_upkeep(mounting.AllMounts(request).run, files), readiness)
        return
    arguments = _arguments(None, point, options, config, state, wait_s)
    mount_in_background(arguments, point, StateDir(state), 2 * (wait_s + _MARGIN_S))  # for the table, then a mount
    for absent in mounting.not_mounted(point):
        say(f"{absent} is not mounted yet, and gives errors until it is: the log says why")


def _for_snapshot(table: MountTable) -> dict[str, object]:
    shown = path_of(table.snapshot, table.subdir)
    return {"mount.snapshot": "", "mount.subdir": shown, "mount.read_only": True, "mount.no_atime": True}


def umount(
    mnt: Annotated[str, typer.Argument(metavar="MNT", help="The mount point.")],
    lazy: Annotated[
        bool,
        typer.Option("-l", "--lazy", help="Detach now, and clean up when no program uses it any more, as `umount -l`."),
    ] = False,
    config: ConfigOption = None,
    state: StateOption = None,
    force: Annotated[bool, typer.Option("--force", help="Unmount even if changes cannot be committed.")] = False,
) -> None:
    """Wait until pending writes are committed, and unmount a filesystem. Exit code 1 if they cannot be committed, or if
    some were lost."""
    point = mountpoint.absolute(mnt)
    mounted = mountinfo.mounted_at(point, mountinfo.mounts())
    if mounted is None or mounted.is_placeholder:
        raise UserError(f"umount: {point}: nothing is mounted there: `findmnt -t fuse.shoalfs` lists the mounts")
    if mounted.dataset is not None:
        mountpoint.unmount(point, lazy=lazy)
        return
    if not (mounted.is_shoal or mounted.cluster_of_all):
        raise UserError(f"umount: {point}: not a mount of shoalfs: use umount")
    usable_mounts.check_own("umount", point)
    is_dead = mounted.is_shoal and commit_check.is_dead(point)
    if lazy and not is_dead:
        mountpoint.unmount(point, lazy=True)
        return
    loss = unmounting.unmount(mounted, StateDir(state), force=force)
    if is_dead:
        end_session(mounted, state, config)
    for record in StateDir(state).records():
        if record.point == point:  # `shoal up` takes its cluster for mounted until the process has exited
            processes.wait_end(record.process, _EXIT_S)
    if loss:
        raise ShoalError(loss)


def mount_options(config: Config, point: str, session_file_path: str = "", wait_s: float = 30.0) -> MountOptions:
    """The options of the mount, from its configuration."""
    from shoalfs.fs.fuse.mount import MountOptions

    table = config.mount
    cluster = config.cluster
    options = MountOptions(point, table, cluster.id_bytes, session_file_path, round(wait_s * 1000))
    if not cluster.filesystem:
        return options
    name = f"{os.path.basename(cluster.directory)}/{cluster.filesystem}"
    return dataclasses.replace(options, filesystem=name, machine=cluster.directory)


def _serve(
    settings: Settings, arguments: list[str], point: str, state: StateDir, readiness: daemon.Readiness, wait_s: float
) -> None:
    from shoalfs.fs.fuse import mount as mounting
    from shoalfs.fs.holder.process import hold, is_passed_trial
    from shoalfs.mds.client.machine_upkeep import with_upkeep
    from shoalfs.process.heap import KEPT_BYTES, reuse_large_buffers

    config = settings.config
    options = mount_options(config, point, state.session_file(point), wait_s)
    reuse_large_buffers(min(KEPT_BYTES, options.memory_bytes // 32 or KEPT_BYTES))
    if config.mount.cache:
        from shoalfs.cli.commands import cache

        if not is_upgrade():
            cache.check_settings(config.mount)
    if is_passed_trial(partial(_try_cluster, options, config)):
        raise typer.Exit
    inheritance = hold(arguments, point, options.session_file_path, readiness, config.mount.outage_limit_ms / 1000)
    if isinstance(inheritance, int):
        raise typer.Exit(inheritance)  # this is the supervisor, and the mount has ended
    if not inheritance.programs_go_on:  # it only commits, and the next mount may need the port
        settings.config = config = replace(config, mount=replace(config.mount, metrics=HostPort("")))
    if config.mount.cache:
        cache.start_for_mount(config.mount, arguments[arguments.index(point) + 1 :])
    serve = partial(mounting.run, options, carriers_of(config), readiness.waiting, inheritance)
    daemon.run(with_upkeep(serve, config.cluster.files), readiness, settings)


def _try_cluster(options: MountOptions, config: Config) -> None:
    """Open a session as the mount would, and end it. Raises ShoalError."""
    import trio

    from shoalfs.mds.client.roster import single_error
    from shoalfs.mds.client.session import SessionStart, caches_nothing, open_session
    from shoalfs.mds.messages import CLIENT
    from shoalfs.transport.rpc.client_pool import open_network
    from shoalfs.transport.wire.session import Hello

    async def visit() -> None:
        hello = Hello(cluster_id=options.cluster_id, role=CLIENT, name=own_name())
        async with (
            open_network(carriers_of(config), hello, caches_nothing()) as network,
            open_session(network, options.metadata, own_name(), start=SessionStart(LEADER_TIMEOUT_MS)),
        ):
            pass

    with single_error():
        trio.run(visit)


def _arguments(
    source: str | None, point: str, options: str, config: str | None, state: str | None, wait_s: float
) -> list[str]:
    """This command without -d, for any working directory."""
    arguments = ["mount", "--wait", f"{wait_s:g}", *([source] if source else []), point]
    if options:
        arguments += ["-o", options]
    if config is not None:
        arguments += ["--config", os.path.abspath(config)]
    if state is not None:
        arguments += ["--state", os.path.abspath(state)]
    return arguments


def mount_in_background(arguments: list[str], point: str, state: StateDir, wait_s: float) -> None:
    """Start the mount in a session of its own, and wait until it responds. Its log is beside those of the cluster in
    ``state``."""
    log_path = state.mount_log(point)
    os.makedirs(state.for_mounts.path, mode=0o700, exist_ok=True)
    os.makedirs(os.path.dirname(log_path), mode=0o700, exist_ok=True)
    starting = processes.Starting("mount", arguments, log_path, shutdown_order.scope_for(point))

    def give_up(_number: int, _frame: object) -> None:
        """End the mount's process when systemd stops a mount unit that still waits.

        The process is outside of that unit, and would mount later.
        """
        processes.send(starting.identity, signal.SIGTERM)

    before = signal.signal(signal.SIGTERM, give_up)
    try:
        starting.wait_ready(wait_s + _MARGIN_S)
    finally:
        signal.signal(signal.SIGTERM, before)
    mountpoint.wait_answers(point, wait_s + _MARGIN_S)
    say(f"mounted {point}  pid {starting.process.pid}  log {log_path}")
