"""Asks metadata nodes for the state of their periodic dumps, and describes that for operators."""

from collections.abc import Mapping
from typing import Any, Final

from shoalfs.base.method import Nothing
from shoalfs.cli.readable import date
from shoalfs.host.connection import Operator
from shoalfs.host.operator_calls import ask_all
from shoalfs.mds.messages.backups import GET_BACKUP, BackupStatus

REMEDY: Final = "check that its disk has free space, and that the node's user owns the directory (`chown shoalfs: DIR`)"


async def ask(operator: Operator, nodes: Mapping[int, str]) -> dict[int, BackupStatus]:
    """Ask the metadata nodes at these addresses for the state of their dumps.

    Nodes that do not answer are left out.
    """
    return await ask_all(operator, dict(sorted(nodes.items())), GET_BACKUP, Nothing())


def failures(found: Mapping[int, BackupStatus]) -> list[str]:
    return [f"mds {node}: {failure(status)}: {REMEDY}" for node, status in found.items() if status.failure]


def failure(status: BackupStatus) -> str:
    return f"dumps to {status.directory} fail ({status.failure}), {newest(status)}"


def newest(status: BackupStatus) -> str:
    return f"the newest is from {date(status.newest_ns)}" if status.newest_ns else "there is none yet"


def notes(found: Mapping[int, BackupStatus], members: int) -> list[str]:
    """Notes that no node writes dumps. For a single node the risks include that."""
    if members == 1 or len(found) < members or any(status.directory for status in found.values()):
        return []
    return ["no metadata node writes periodic dumps: set mds.backup_dir on one, and restart it"]


def as_rows(found: Mapping[int, BackupStatus]) -> list[dict[str, Any]]:
    """The nodes that write dumps. Keys are only ever added."""
    return [
        {"node": node, "directory": status.directory, "newest_ns": status.newest_ns, "failure": status.failure}
        for node, status in found.items()
        if status.directory
    ]
