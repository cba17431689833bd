"""`shoal session list` and `shoal session evict`: list the clients, and evict one."""

from typing import Annotated, Any, Final

import typer

from shoalfs.base.errors import UserError
from shoalfs.base.ids import SessionId
from shoalfs.cli.options import ClusterOptions
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.cli.reports.diagnosis import open_losses
from shoalfs.host.connection import Operator, call
from shoalfs.host.operator_calls import ask_status
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import EVICT, EvictSession, MdsStatus
from shoalfs.process.progress import say

EVICT_MS: Final = 40_000  # the leader waits until the lease of a client that does not respond has expired: at most 20 s
COLUMNS: Final = {
    "id": "session",
    "client": "client",
    "opens": "opens",
    "leases": "leases",
    "renewed_ms_ago": "last seen",
}

app = typer.Typer(rich_markup_mode=None)

SessionArgument = Annotated[
    int, typer.Argument(metavar="ID", min=1, max=(1 << 63) - 1, help="Session id, from `shoal session list`.")
]


@app.command("list")
def list_(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the client sessions, each with its open files, its leases and the time of its last renewal."""

    print_rows(output, as_rows(call(cluster.locate(), ask_status)), COLUMNS)


@app.command()
def evict(cluster: ClusterOptions, session: SessionArgument) -> None:
    """Evict a client. Its uncommitted writes are lost, its open files return EIO, and its locks are released. A client
    that responds drops its caches at once; otherwise the command waits until its lease expires, at most 20 s."""

    async def ask(operator: Operator) -> None:
        known = (await ask_status(operator)).sessions  # fails fast if there is no leader
        if all(info.session != session for info in known):
            raise UserError(f"session {session}: no such session: see `shoal session list`")
        leader = LeaderFinder(operator.network, reach.mds, EVICT_MS)
        await leader.call(EVICT, EvictSession(SessionId(session)), EVICT_MS)

    reach = cluster.locate()
    call(reach, ask)
    say(f"session {session} was evicted")


def as_rows(found: MdsStatus) -> list[dict[str, Any]]:
    """The sessions, as rows of JSON. Keys are only ever added."""
    return [
        {
            "id": s.session,
            "client": s.client,
            "opens": s.shown_opens,
            "held_inodes": s.opens,
            "lost_changes": s.lost,
            "unacknowledged_changes": open_losses(s),
            "lost_locks": s.locks_lost,
            "last_lost_locks": list(s.last_locks_lost),
            "fenced": list(s.fenced),
            "renewed_ms_ago": s.renewed_ms_ago,
            "leases": s.leases,
            "silent": s.is_silent,
            "crash": s.crash,
            "waits_for": list(s.waits),
        }
        for s in found.sessions
    ]
