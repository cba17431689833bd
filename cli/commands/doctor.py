"""`shoal doctor`: whether this machine can mount, serve and use RDMA, and what to do about what it cannot."""

from itertools import chain
from typing import Annotated

import typer

from shoalfs.cli.options import ConfigOption
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.cli.reports import path_checks
from shoalfs.cli.reports.host_checks import Line, Mark, examine
from shoalfs.cli.reports.this_machine import ThisMachine
from shoalfs.host import joined
from shoalfs.host.state_dir import StateDir
from shoalfs.process.config import load


def doctor(
    config: ConfigOption = None,
    transport: Annotated[
        str | None, typer.Option(metavar="auto|rdma|tcp", help="Run the checks as if [net] transport had this value.")
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check this machine: FUSE, limits, certificates, RDMA, paths to the servers. Exit code 1 if something is wrong."""
    found = load(config or joined.default_config(StateDir()), {"net.transport": transport})
    wrong = False
    rows = []
    for line in chain(examine(ThisMachine(), found), path_checks.examine(found)):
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


def as_json(line: Line) -> dict[str, str]:
    """Keys are only ever added."""
    return {"mark": line.mark.value.lower(), "topic": line.topic, "text": line.text, "next": line.next}
