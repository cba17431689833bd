"""Every command of ``shoal``, in the sections and the order of its help. A module is imported when its command runs."""

from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, Final

import typer

from shoalfs.cli.output import add_json_flag

SECTIONS: Final = {
    "Start and mount": {
        "up": "up:up",
        "down": "down:down",
        "mount": "mount:mount",
        "umount": "mount:umount",
        "handover": "handover:handover",
        "install-mount-helper": "install_helper:install_mount_helper",
    },
    "Machines and access": {"cluster": "cluster:app", "client": "client:app"},
    "Monitor and inspect": {
        "status": "status:status",
        "top": "operate:top",
        "profile": "operate:profile",
        "info": "info:info",
        "du": "quotas.du:du",
        "doctor": "doctor:doctor",
        "session": "session:app",
        "raft": "raft:app",
        "debug": "operate:debug_app",
    },
    "Check, back up and restore": {
        "fsck": "repair:app",
        "scrub": "scrub:app",
        "trash": "trash:app",
        "dump": "dump:dump",
        "load": "mds:load_dump",
    },
    "Manage storage": {
        "target": "targets:target_app",
        "node": "targets:node_app",
        "pool": "pool:app",
        "quota": "quotas.quota:app",
        "rebalance": "targets:rebalance_app",
        "gc": "gc:app",
    },
    "Storage tiers": {
        "tier": "tiers.tier:app",
        "warmup": "tiers.tier:warmup",
        "pin": "tiers.tier:pin",
        "unpin": "tiers.tier:unpin",
    },
    "Run servers": {
        "mds": "mds:app",
        "chunkserver": "chunkserver:app",
        "s3": "s3:app",
        "csi": "csi:app",
        "config": "operate:config_app",
    },
}
"""For each name ``MODULE:ATTRIBUTE`` in `cli/commands`: a function, or a Typer with further commands."""

_PLACES: Final = {name: place for section in SECTIONS.values() for name, place in section.items()}


class Commands(Mapping[str, Any]):
    """The commands by name, each built when it is first used."""

    def __init__(self) -> None:
        self._built: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = _build(name, _PLACES[name])
        return self._built[name]

    def __iter__(self) -> Iterator[str]:
        return iter(_PLACES)

    def __len__(self) -> int:
        return len(_PLACES)


def _build(name: str, place: str) -> Any:
    module, _, attribute = place.partition(":")
    defined = getattr(import_module(f"shoalfs.cli.commands.{module}"), attribute)
    parent = typer.Typer(add_completion=False, rich_markup_mode=None, pretty_exceptions_enable=False)
    if isinstance(defined, typer.Typer):
        parent.add_typer(defined, name=name)
    else:
        parent.command(name)(defined)
    command = typer.main.get_group(parent).commands[name]
    add_json_flag(command)
    return command
