"""`shoal changes` lists what has changed; with `shoal change-log` an operator turns that on and off."""

import stat
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Final

import trio
import typer

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.cli import readable
from shoalfs.cli.options import ClusterOptions, parsed, period_s
from shoalfs.cli.output import Format, OutputOption, print_json, print_json_line, print_line
from shoalfs.client import change_log
from shoalfs.client.sync_client import Client, connect
from shoalfs.host import typed_paths
from shoalfs.host.connection import Operator, call
from shoalfs.host.operator_calls import ask_leader, mutate
from shoalfs.mds.messages import Op
from shoalfs.mds.messages.change_log import GET_CHANGE_LOG, KEEP_BYTES_MIN, LogState, Phase, SetChangeLog
from shoalfs.process.progress import say

_KEEP_S: Final = 7 * 86_400
_KEEP_BYTES: Final = 1 << 30
_KEEP_BYTES_MAX: Final = 1 << 40
_POLL_S: Final = 0.2

app = typer.Typer(rich_markup_mode=None)


def changes(
    cluster: ClusterOptions,
    directory: Annotated[
        str,
        typer.Argument(metavar="PATH", help=f"A path {typed_paths.HELP}. Default: the whole cluster."),
    ] = "shoal://",
    since: Annotated[
        str | None,
        typer.Option(
            metavar="CURSOR|TIME",
            help="A cursor, a time such as today or 15:00, an age such as 2h, or now; default: all that is kept.",
        ),
    ] = None,
    arrived: Annotated[
        bool,
        typer.Option(
            "--arrived",
            help="List the finished files that were written, moved in or made readable; without --since, all at first.",
        ),
    ] = False,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Wait for more changes until Ctrl-C; PATH need not exist yet.")
    ] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the creates, finished writes, renames, removals and changes of permissions below a directory, in their
    order. JSON has one object in each line; the last is of the kind `end`, and has the cursor for the next call."""
    start, named = _start(since), typed_paths.read_path(directory)
    path, cluster = named.path if named.mount is None else directory, cluster.at(named)
    with ExitStack() as stack:
        with typed_paths.naming_both_readings(named):
            client = (
                None
                if named.mount
                else stack.enter_context(connect(cluster.mds, config=cluster.config, state=cluster.state))
            )
            found = _opened(path, start, client, arrived=arrived, follow=follow, may_skip=output is not Format.JSON)
            if found.is_missing and follow and named.is_bare and client is not None:
                client.stat(named.path.split("/")[1])  # else a mount may be missing, and nothing would ever come
        if found.is_missing and follow:
            say(f"{directory} does not exist now: waiting for it")
        _print(found, output)


def _opened(
    path: str, start: str | datetime | None, client: Client | None, *, arrived: bool, follow: bool, may_skip: bool
) -> change_log.Changes | change_log.Arrivals:
    """Open the changes or the arrivals below a path, from ``start``.

    With ``may_skip``, changes from before the log begins are skipped with a warning. A program would overlook the gap.
    """
    if arrived:
        return change_log.arrivals(path, start, follow=follow, client=client)
    try:
        return change_log.changes(path, start, follow=follow, client=client)
    except change_log.ChangesLostError as error:
        if not may_skip or not isinstance(start, datetime):
            raise
        say(f"{str(error.strerror).partition(': ')[0]}: earlier changes are missing here")
        return change_log.changes(path, follow=follow, client=client)


def _start(since: str | None) -> str | datetime | None:
    if since is None or since.strip().lower() == "now":
        return since and "now"
    if change_log.is_like_cursor(since):
        parsed("--since", since, change_log.read_cursor)
        return since
    try:
        return values.past_time(since, datetime.now(UTC))
    except ValueError as error:
        raise UserError(f"--since: expected a cursor, now, or {str(error).removeprefix('expected ')}") from None


def _print(found: change_log.Changes | change_log.Arrivals, output: Format) -> None:
    printed = found.cursor
    try:
        for one in found:
            if output is Format.JSON:
                print_json_line(as_json(one))
            else:
                print_line(_line(one) if isinstance(one, change_log.Change) else one.path)
            printed = one.cursor
    except KeyboardInterrupt:
        _print_end(printed, output)
        raise
    _print_end(found.cursor, output)


def _print_end(cursor: str, output: Format) -> None:
    if output is Format.JSON:
        print_json_line({"cursor": cursor, "kind": "end"})
    else:
        say(f"continue with --since {cursor}")


def as_json(one: change_log.Change | change_log.Arrival) -> dict[str, object]:
    """One change or arrival, as JSON. Keys are only ever added."""
    more = {"user": readable.user(one.uid)} if isinstance(one, change_log.Change) else {"kind": "arrived"}
    return one._asdict() | more


def _line(change: change_log.Change) -> str:
    what = change.path or "(elsewhere)"
    if change.kind in ("rename", "exchange"):
        what += f" -> {change.new_path or '(elsewhere)'}"
    elif change.kind == "write":
        what += f" ({readable.size(change.size_bytes)})"
    elif change.kind == "permissions":
        what += f" ({stat.filemode(change.mode)})"
    who = f"{readable.user(change.uid)}@{change.machine or '-'}"
    return f"{readable.date(change.time_ns)}  {who}  {change.kind:<11}  {what}"


@app.command()
def on(
    cluster: ClusterOptions,
    keep: Annotated[
        str | None, typer.Option(metavar="TIME", help="Drop changes that are older; default: as before, or 7d.")
    ] = None,
    size: Annotated[
        str | None,
        typer.Option("--size", metavar="SIZE", help="Drop the oldest changes beyond it; default: as before, or 1GiB."),
    ] = None,
) -> None:
    """Turn the change log on, or set its retention. Returns when the names that exist are indexed."""
    keep_s = 0 if keep is None else period_s("--keep", keep, values.retention_s)
    keep_bytes = 0 if size is None else parsed("--size", size, values.size_bytes)
    if size is not None and not KEEP_BYTES_MIN <= keep_bytes <= _KEEP_BYTES_MAX:
        raise UserError(f"--size {size}: expected 1MiB to 1TiB")

    async def turn_on(operator: Operator) -> LogState:
        found = await ask_leader(GET_CHANGE_LOG, operator)
        request = SetChangeLog(keep_s or found.keep_s or _KEEP_S, keep_bytes or found.keep_bytes or _KEEP_BYTES)
        await mutate(operator, Op.SET_CHANGE_LOG, request)
        if found.phase is not Phase.ON:
            say("indexing the names that exist; this goes on if the command is interrupted")
        while True:
            if (found := await ask_leader(GET_CHANGE_LOG, operator)).phase is not Phase.INDEXING:
                return found
            await trio.sleep(_POLL_S)

    say(_described(call(cluster.locate(), turn_on)))


@app.command()
def off(cluster: ClusterOptions) -> None:
    """Turn the change log off, and drop it. All cursors become invalid."""
    call(cluster.locate(), partial(mutate, op=Op.SET_CHANGE_LOG, request=SetChangeLog()))
    say(_described(LogState()))


@app.command()
def status(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """Show whether the change log is on, its size, and how far it reaches back."""
    found = call(cluster.locate(), partial(ask_leader, GET_CHANGE_LOG))
    if output is Format.JSON:
        print_json(state_as_json(found))
    else:
        print_line(_described(found))


def state_as_json(found: LogState) -> dict[str, object]:
    """The state of the change log, as JSON. Keys are only ever added."""
    since_ns = found.kept_after if found.phase is Phase.ON else None
    kept = {"keep_s": found.keep_s, "keep_bytes": found.keep_bytes, "size_bytes": found.size_bytes}
    return {"state": found.phase.name.lower(), "since_ns": since_ns, **kept}


def _described(found: LogState) -> str:
    if found.phase is not Phase.ON:
        return f"the change log is {'off' if found.phase is Phase.OFF else 'indexing the names that exist'}"
    return (
        f"the change log is on: {readable.size(found.size_bytes)} since {readable.date(found.kept_after)}; "
        f"it keeps at most {readable.period(1000 * found.keep_s)} and {readable.size(found.keep_bytes)}"
    )
