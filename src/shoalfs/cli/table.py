"""Every command of ``shoal``, in the sections and the order of its help. A module is imported when its command runs."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from functools import partial, wraps
from importlib import import_module
from typing import Any, Final, get_args

import typer
from typer.core import TyperCommand
from typer.models import CommandInfo, TyperInfo

from shoalfs.cli.help import Command, Group
from shoalfs.cli.output import add_json_flag

SECTIONS: Final = {
    "For all users": {
        "sync": ("sync:sync", "Copy a directory, bucket or tar archive in or out."),
        "clone": ("sync:clone", "Copy a directory without moving its bytes."),
        "rm": ("rm:rm", "Remove directories with everything in them."),
        "snapshot": ("snapshots.snapshot:app", "Get earlier versions of files; take snapshots."),
        "trash": ("trash:app", "List and restore removed files; purge them."),
        "publish": ("publish:publish", "Make a directory a checkpoint, whole or absent."),
        "dataset": ("dataset:app", "Freeze, mount and mirror versions of data sets."),
        "changes": ("changes:changes", "List what has changed below a directory, and who did it."),
        "profile": ("profile:profile", "Say why a job waits for storage, or a mount is slow."),
        "bench": ("bench:bench", "Measure a filesystem with the work of training jobs."),
        "du": ("quotas.du:du", "Show the size of directories, or where your files are."),
        "info": ("info:info", "Show a file's inode, extents and targets."),
        "status": ("status:status", "Show your mounts and quotas, or the cluster's health."),
        "acknowledge": ("acknowledge:acknowledge", "List what a mount has lost, and let jobs write again."),
        "doctor": ("doctor:doctor", "Check the set-up of this machine."),
    },
    "Start and mount": {
        "up": ("up:up", "Start a cluster on this machine and mount it."),
        "down": ("down:down", "Unmount and stop the cluster of this machine."),
        "mount": ("mount:mount", "Mount a cluster."),
        "umount": ("mount:umount", "Unmount, and wait for pending writes."),
        "handover": ("handover:handover", "Upgrade a mount without unmounting it."),
        "cache": ("cache:app", "Manage the read cache on this machine's disk."),
        "install-mount-helper": ("install_helper:install_mount_helper", "Install helpers for mount(8) and fstab."),
    },
    "For operators, to manage machines and access": {
        "cluster": ("cluster:app", "Create a cluster, and add or remove machines."),
        "filesystem": ("filesystem:app", "Add filesystems, each with its own metadata nodes."),
        "client": ("client:app", "Restrict what client machines may access."),
    },
    "For operators, to monitor and inspect": {
        "ui": ("ui:ui", "Serve a web page that shows the cluster."),
        "top": ("operate:top", "Show the load of each server, mount or job, live."),
        "session": ("session:app", "List and evict client sessions."),
        "change-log": ("changes:app", "Turn the log that `changes` reads on or off."),
        "raft": ("raft:app", "Inspect Raft, which replicates the metadata."),
        "debug": ("operate:debug_app", "Collect diagnostics for a bug report."),
    },
    "For operators, to check, back up and restore": {
        "fsck": ("repair:app", "Check the filesystem, and repair it."),
        "scrub": ("scrub:app", "Verify the checksums of all stored data."),
        "backup": ("snapshots.backup:app", "Back up all files off site with restic, and restore."),
        "mirror": ("mirror:app", "List mirrors at a second site, and take one over."),
        "dump": ("dump:dump", "Back up the metadata; `backup` has the files, too."),
        "load": ("mds:load_dump", "Load a dump into an empty data directory."),
    },
    "For operators, to manage storage": {
        "target": ("targets:target_app", "Manage the disks and object stores that hold chunks."),
        "node": ("targets:node_app", "Manage chunkservers, each with all its targets."),
        "pool": ("pool:app", "Manage pools: replication and erasure coding."),
        "quota": ("quotas.quota:app", "Show who has the space, and manage quotas."),
        "limit": ("limit:app", "Cap the bytes and changes a second of a job or client."),
        "scratch": ("quotas.scratch:app", "Let directories skip the trash, or evict old files."),
        "rebalance": ("targets:rebalance_app", "Control the rebalancing of data between targets."),
        "gc": ("gc:app", "Control the deletion of chunks that no file uses."),
    },
    "For operators, to move data between tiers": {
        "tier": ("tiers.tier:app", "Move file data between pools, and show where it is."),
        "warmup": ("tiers.tier:warmup", "Bring data back from cold pools before a job."),
        "pin": ("tiers.tier:pin", "Keep tiering policies from moving files."),
        "unpin": ("tiers.tier:unpin", "Let policies move files again."),
    },
    "For operators, to run servers": {
        "mds": ("mds:app", "Run metadata nodes, and change their group."),
        "chunkserver": ("chunkserver:app", "Run a server that stores file data."),
        "s3": ("s3:app", "Run the S3 gateway, and manage its keys and buckets."),
        "csi": ("csi:app", "Run and install the CSI driver for Kubernetes."),
        "config": ("operate:config_app", "Show and check the configuration."),
    },
}
"""For each name: ``MODULE:ATTRIBUTE`` in `cli/commands`, which is a function or a Typer with further commands, and its
line in `shoal --help`. With that line here, the help imports no command."""

_ROWS: Final = {name: row for section in SECTIONS.values() for name, row in section.items()}


class Commands(Mapping[str, Any]):
    """The commands by name, each built when it is first used."""

    def __init__(self, builders: Mapping[str, Callable[[], Any]]) -> None:
        self._builders = builders
        self._built: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = self._builders[name]()
        return self._built[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._builders)

    def __len__(self) -> int:
        return len(self._builders)


class Sections(Group):
    """The group of all commands."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        builders = {name: partial(_imported, name, *row) for name, row in _ROWS.items()}
        self.commands = Commands(builders)  # type: ignore[assignment]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        return super().parse_args(ctx, ["--version"] if args == ["version"] else args)

    def list_commands(self, ctx: Any) -> list[str]:
        """Completion imports only those that match."""
        return list(self.commands)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        for title, rows in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name, summary) for name, (_, summary) in rows.items()])


def _imported(name: str, place: str, summary: str) -> Any:
    module, _, attribute = place.partition(":")
    imported = import_module(f"shoalfs.cli.commands.{module}")
    defined = getattr(imported, attribute)
    if not isinstance(defined, typer.Typer):
        return _command(CommandInfo(name, cls=getattr(imported, "CommandParser", None), callback=defined))
    return _group(name, defined, help=summary)


def _group(name: str, defined: typer.Typer, **settings: Any) -> Any:
    bare, parent = copy(defined), _new_app()
    bare.registered_commands, bare.registered_groups = [], []
    if (callback := defined.registered_callback) is not None:
        bare.registered_callback = _spread(callback)
    parent.add_typer(bare, name=name, cls=Group, **settings)
    group = _only_command(parent)
    own = {_name_of(one): partial(_command, one) for one in defined.registered_commands}
    for inner in defined.registered_groups:
        assert inner.name is not None
        assert inner.typer_instance is not None
        own[inner.name] = partial(_group, inner.name, inner.typer_instance)
    group.commands = Commands(own)
    return group


def _name_of(defined: CommandInfo) -> str:
    assert defined.callback is not None
    return defined.name or typer.main.get_command_name(defined.callback.__name__)


def _command(defined: CommandInfo) -> Any:
    parent, defined = _new_app(), _spread(defined)
    if defined.cls in (None, TyperCommand):
        defined.cls = Command
    parent.registered_commands.append(defined)
    return _only_command(parent)


def _spread[Info: (CommandInfo, TyperInfo)](defined: Info) -> Info:
    """Return a copy, whose function is as Typer needs it.

    A parameter of the type ``Annotated[VALUE, {NAME: OPTION}]`` becomes those options, after all others, and the
    function gets one VALUE made of them.
    """
    defined, command = copy(defined), defined.callback
    assert command is not None
    own = dict(inspect.signature(command).parameters)
    group = next((name for name, one in own.items() if dict in map(type, get_args(one.annotation))), None)
    if group is None:
        return defined
    value, options = get_args(own.pop(group).annotation)
    for name, option in options.items():
        own[name] = inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=option)

    @wraps(command)
    def run(**given: Any) -> Any:
        grouped = value(**{name: given.pop(name) for name in options})
        return command(**given, **{group: grouped})

    run.__signature__ = inspect.Signature(list(own.values()))  # type: ignore[attr-defined]
    run.__annotations__ = {name: one.annotation for name, one in own.items()}
    defined.callback = run
    return defined


def _new_app() -> typer.Typer:
    return typer.Typer(add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False)


def _only_command(parent: typer.Typer) -> Any:
    (command,) = typer.main.get_group(parent).commands.values()
    add_json_flag(command)
    return command
