"""`shoal cluster cleartext`: names the networks in which chunks travel without encryption."""

from collections.abc import Mapping
from typing import Any

from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ip_networks import Networks
from shoalfs.cli.output import print_line
from shoalfs.host.connection import Operator
from shoalfs.host.operator_calls import ask_status
from shoalfs.mds.client import grants
from shoalfs.mds.messages.grants import GrantsChanged
from shoalfs.process.progress import say


async def change(wanted: Networks | None, operator: Operator) -> dict[str, Any]:
    """Set the networks, unless ``wanted`` is None, and return the setting. Raises ShoalError, UserError."""
    try:
        changed = GrantsChanged() if wanted is None else await grants.allow_cleartext(operator.leader, wanted)
    except PosixError as error:
        raise UserError(f"cleartext: {error}") from error
    networks = (await ask_status(operator)).cleartext_networks
    if wanted and not networks:
        raise UserError("cleartext: the leader has not kept the networks: see `shoal cluster upgrade status`")
    return as_json(networks, changed)


def as_json(networks: Networks, changed: GrantsChanged) -> dict[str, Any]:
    """The networks for cleartext, as JSON. Keys are only ever added."""
    return {"networks": list(networks), "chunkservers_behind": changed.chunkservers_behind}


def show(setting: Mapping[str, Any]) -> None:
    if behind := setting["chunkservers_behind"]:
        say(f"{behind} chunkservers have not confirmed the change yet")
    for network in setting["networks"]:
        print_line(f"file data is not encrypted within {network}")
    if not setting["networks"]:
        print_line("cleartext is off")
