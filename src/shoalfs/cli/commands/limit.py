"""`shoal limit`: caps the bytes and the changes a second of a job or a client."""

import pwd
from functools import partial
from typing import Annotated, Final

import typer

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.base.job_names import ALL_OF_USER, NAME, all_of_user, client_of
from shoalfs.cli.options import ClusterOptions, parsed
from shoalfs.cli.output import Format, OutputOption, print_rows
from shoalfs.cli.readable import limit_name, size
from shoalfs.host.connection import Operator, call
from shoalfs.host.operator_calls import ask_leader, ask_status, mutate
from shoalfs.mds.messages import Op
from shoalfs.mds.messages.jobs import BYTES_PER_S_MIN, LIST_JOBS, RATE_MAX, JobListing, Limit
from shoalfs.process.progress import say

_KINDS: Final = "slurm:JOB, pod:UID, user:USER, all:USER, s3:KEY or client:HOST"
_CHANGES_PER_S_MAX: Final = 10**9
TITLES: Final = {"shown_name": "name", "bytes_per_s": "bytes", "changes_per_s": "changes/s", "held_back": "held back"}

app = typer.Typer(rich_markup_mode=None)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help=f"{_KINDS}.")]


@app.command("set")
def set_(
    cluster: ClusterOptions,
    name: NameArgument,
    rate: Annotated[
        str | None, typer.Option("--bytes", metavar="SIZE", help="Bytes read and written a second; none: any.")
    ] = None,
    changes: Annotated[
        str | None,
        typer.Option(metavar="N", help="Changes of names and attributes, and fsyncs, a second; none: any."),
    ] = None,
) -> None:
    """Cap a job over all its machines, all jobs of a user, or all programs of one client machine. They wait, and get no
    error. A rate that is not given stays as it is."""
    request = Limit(
        _checked(name),
        None if rate is None else parsed("--bytes", rate, values.bytes_per_s),
        None if changes is None else parsed("--changes", changes, values.count_per_s),
    )
    if (request.changes_per_s or 0) > _CHANGES_PER_S_MAX:
        raise UserError(f"--changes {changes}: expected at most 1G, or none")
    if rate is None and changes is None:
        raise UserError(f"limit set {name}: no rate is given: add --bytes or --changes")
    if request.bytes_per_s and not BYTES_PER_S_MIN <= request.bytes_per_s <= RATE_MAX:
        raise UserError(f"--bytes {rate}: expected 1MiB to 1PiB, or none")

    async def work(operator: Operator) -> None:
        known = {
            one for job in (await ask_leader(LIST_JOBS, operator)).jobs for one in (job.name, all_of_user(job.uid))
        }
        known |= {client_of(session.client) for session in (await ask_status(operator)).sessions}
        await mutate(operator, Op.SET_LIMIT, request)
        limits = (await ask_leader(LIST_JOBS, operator)).limits
        say(described(next((one for one in limits if one.name == request.name), Limit(request.name))))
        for option, text, number in (
            ("--bytes", rate, request.bytes_per_s),
            ("--changes", changes, request.changes_per_s),
        ):
            if text is not None and not number and not values.is_none(text):
                say(f"{option} {text} means no limit, as {values.NONE} does: to slow a job down, give a small rate")
        if request.name not in known:
            say(f"{name} is not active now: check its name with `shoal top --jobs` or `shoal session list`")

    call(cluster.locate(), work)


@app.command()
def remove(cluster: ClusterOptions, name: NameArgument) -> None:
    """Remove a limit."""
    request = Limit(_checked(name), 0, 0)

    async def work(operator: Operator) -> None:
        if all(one.name != request.name for one in (await ask_leader(LIST_JOBS, operator)).limits):
            raise UserError(f"limit remove {name}: there is no such limit: see `shoal limit list`")
        await mutate(operator, Op.SET_LIMIT, request)

    call(cluster.locate(), work)
    say(described(request))


@app.command("list")
def list_(cluster: ClusterOptions, output: OutputOption = Format.TABLE) -> None:
    """List the limits, and whether each makes calls wait now."""
    print_rows(output, as_rows(call(cluster.locate(), partial(ask_leader, LIST_JOBS))), TITLES)


def as_rows(found: JobListing) -> list[dict[str, object]]:
    return [
        as_row(one.name, one.bytes_per_s, one.changes_per_s, is_held_back=one.name in found.held_back)
        for one in found.limits
    ]


def as_row(name: str, bytes_per_s: int | None, changes_per_s: int | None, *, is_held_back: bool) -> dict[str, object]:
    """One limit, as a row of JSON. Keys are only ever added."""
    return {
        "name": name,
        "shown_name": limit_name(name),
        "bytes_per_s": bytes_per_s or None,
        "changes_per_s": changes_per_s or None,
        "held_back": is_held_back,
    }


def described(limit: Limit) -> str:
    rates = [size(limit.bytes_per_s)] if limit.bytes_per_s else []
    rates += [f"{limit.changes_per_s} changes"] if limit.changes_per_s else []
    name = limit_name(limit.name)
    return f"{name} is limited to {' and '.join(rates)} a second" if rates else f"{name} has no limit"


def _checked(name: str) -> str:
    kind, _, user = name.partition(":")
    if kind in ("user", "all") and not user.isdecimal():
        try:
            return f"{kind}:{pwd.getpwnam(user).pw_uid}"
        except KeyError:
            raise UserError(f"limit: {name}: this machine has no such user: give the number") from None
    if not (NAME.fullmatch(name) or ALL_OF_USER.fullmatch(name)):
        raise UserError(f"limit: {name}: expected {_KINDS}: see `shoal top --jobs`")
    return name
