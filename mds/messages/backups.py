"""How the regular dumps of one metadata node go. Pure: data only."""

from typing import Final

from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import MDS, OPERATORS


class BackupStatus(Message, frozen=True):
    """The state of one node's regular dumps.

    ``directory`` is empty if the node writes none. ``newest_ns`` is when its newest dump was written, or 0. ``failure``
    says why the last attempt failed, or that it does not end; it is empty if all is well.
    """

    directory: str = ""
    newest_ns: int = 0
    failure: str = ""


class Dumped(Message, frozen=True):
    time_ns: int | None  # of the last log entry in the node's newest dump; 0: it has none yet; None: it writes none


GET_DUMPED: Final = Method(524, "mds.get_dumped", Nothing, Dumped, roles=frozenset({MDS}))
GET_BACKUP: Final = Method(396, "mds.get_backup", Nothing, BackupStatus, roles=OPERATORS)
"""Every node answers for itself."""
