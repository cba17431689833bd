"""`shoal doctor`: whether this machine can mount, serve and use RDMA, and what to do about what it cannot."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Annotated

import typer

from shoalfs.cli.options import ConfigOption
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.cli.reports import own_mounts, path_checks
from shoalfs.cli.reports.host_checks import Line, Mark, examine, examine_for_user
from shoalfs.cli.reports.this_machine import ThisMachine
from shoalfs.host import joined, mountinfo, usable_mounts
from shoalfs.host.state_dir import StateDir
from shoalfs.process.config import load


def doctor(
    config: ConfigOption = None,
    transport: Annotated[
        str | None, typer.Option(metavar="auto|rdma|tcp", help="Run the checks as if [net] transport had this value.")
    ] = None,
    checks_all: Annotated[
        bool, typer.Option("--all", help="Check whether you could mount and serve, although root has mounted here.")
    ] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check this machine: its mounts, FUSE, limits, certificates, RDMA, paths to the servers. Exit code 1 if something
    is wrong. For an ordinary user on a machine where root has mounted, it checks only those mounts."""
    mounts = [] if config or transport or checks_all else usable_mounts.without_access()
    is_user = mounts and all(map(usable_mounts.is_foreign, mounts))
    if is_user and (own_mounts.is_home_away() or StateDir().cluster is None):
        lines = chain(examine_for_user(ThisMachine()), _of_mounts(mounts, Mark.WRONG))
    else:
        found = load(config or joined.default_config(StateDir()), {"net.transport": transport})
        lines = chain(examine(ThisMachine(), found), path_checks.examine(found), _of_mounts(mounts, Mark.NOTE))
    wrong = False
    rows = []
    for line in lines:
        wrong = wrong or line.mark is Mark.WRONG
        if output is Format.JSON:
            rows.append(as_json(line))
            continue
        print_line(f"{line.mark.value:5}  {line.topic:13}  {line.text}")
        if line.next:
            print_line(f"{'':5}  {'':13}  next: {line.next}")
    if output is Format.JSON:
        print_json(rows)
    if wrong:
        raise typer.Exit(1)


def _of_mounts(mounts: Sequence[mountinfo.Mount], mark: Mark) -> Iterator[Line]:
    """Yield the state of each mount, and its problems with ``mark``: to an operator they are no fault of the set-up."""
    for one in own_mounts.ask(mounts):
        problems = [Line(mark, "mount", f"{one.point}: {what}", remedy) for what, remedy in one.problems()]
        yield from problems or [Line(Mark.OK, "mount", f"{one.point} is well")]


def as_json(line: Line) -> dict[str, str]:
    """One finding, as JSON. Keys are only ever added."""
    return {"mark": line.mark.value.lower(), "topic": line.topic, "text": line.text, "next": line.next}
