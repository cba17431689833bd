"""Finds the mistakes in a configuration file from its text alone, so also in that of another machine.

Beyond what every process refuses when it reads the file, these are keys that do not fit together. A server finds those
only while it starts, because its options may still add to the file.
"""

import ipaddress
import os
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any

from shoalfs.base.errors import UserError
from shoalfs.process.config import Address, ChunkserverTable, Config, HostPort, by_key, parse, read_tables
from shoalfs.process.settings import ROLES
from shoalfs.transport.carriers.tcp import is_everywhere


def mistakes(path: str) -> list[str]:
    """One line for each: the first of each table, or if there is none, all conflicts between keys."""
    try:
        tables = read_tables(path)
    except UserError as error:
        return [str(error).removesuffix(", or leave --config out")]
    found = []
    for name, table in tables.items():
        try:
            parse({name: table}, path)
        except UserError as error:
            found.append(str(error))
    return found or [f"configuration: {path}: {line}" for line in _conflicts(parse(tables, path), path)]


def as_json(found: list[str]) -> dict[str, Any]:
    """The mistakes in a configuration, as JSON. Keys are only ever added."""
    return {"ok": not found, "mistakes": found}


def _conflicts(config: Config, path: str) -> Iterator[str]:
    """A process whose table has only defaults is not meant to run with this file."""
    written = [role for role in ROLES if getattr(config, role) != getattr(Config(), role)]
    values = {key: value for key, value in by_key(config).items() if key.split(".")[0] in written}
    if len(config.mds.peers) > 1 and not config.cluster.id:
        yield "cluster.id: several metadata nodes need the same one: set it to the output of `openssl rand -hex 16`"
    for address in _repeated(config.mds.peers.values()):
        yield f"mds.peers: {address} appears twice: give each node its own address"
    if "chunkserver" in written:
        yield from _of_chunkserver(config.chunkserver, path, has_joined=bool(config.cluster.directory))
    if not config.tls.ca and (remote := [key for key, value in values.items() if _is_remote(value)]):
        yield f"{', '.join(remote)}: an address that is not loopback needs TLS: set ca, cert and key in [tls]"
    places = {key: value.removeprefix("tcp:") for key, value in values.items() if key.endswith((".listen", ".metrics"))}
    for place in _repeated([place for place in places.values() if place and not place.endswith(":0")]):
        yield f"{', '.join(key for key in places if places[key] == place)}: all are {place}: give each its own address"


def _of_chunkserver(table: ChunkserverTable, file: str, *, has_joined: bool) -> Iterator[str]:
    if not table.targets and not table.added_targets and not os.path.exists(f"{file}.targets"):  # `shoal target add`
        yield "chunkserver.targets: not set: add a table [[chunkserver.targets]] with a path"
    if not table.mds and not has_joined:
        yield "chunkserver.mds: not set: name a metadata node"
    if table.advertise is None and is_everywhere(table.listen):
        yield f"chunkserver.listen: {table.listen}: no address to connect to: set chunkserver.advertise"
    for path in _repeated([os.path.normpath(target.path) for target in table.targets]):
        yield f"chunkserver.targets: {path} appears twice: give each target its own directory"


def _repeated(values: Collection[str]) -> list[str]:
    return [value for value, times in Counter(values).items() if times > 1]


def _is_remote(value: object) -> bool:
    """Whether it is, or holds, an address that is certainly not loopback. What a name means depends on the machine."""
    if isinstance(value, (dict, tuple)):
        return any(map(_is_remote, value.values() if isinstance(value, dict) else value))
    if not isinstance(value, Address) or not value.startswith("tcp:"):
        return False
    try:
        return not ipaddress.ip_address(HostPort(value.removeprefix("tcp:")).host).is_loopback
    except ValueError:
        return False
