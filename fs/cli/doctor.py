"""`shoal doctor`: whether this machine can mount, serve and use RDMA, and what to do about what it cannot."""

from typing import TYPE_CHECKING, Annotated

import typer

from shoalfs.fs.admin import joined
from shoalfs.fs.admin.connection import ConfigOption
from shoalfs.fs.admin.output import Format, OutputOption, print_json, print_line
from shoalfs.fs.admin.state_dir import StateDir
from shoalfs.transport.process.config import load

if TYPE_CHECKING:
    from shoalfs.fs.admin.host_checks import Line


def doctor(
    config: ConfigOption = None,
    transport: Annotated[
        str | None, typer.Option(metavar="auto|rdma|tcp", help="Check for this value of [net] transport.")
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check this machine: FUSE, limits, certificates, RDMA, metadata nodes. Exit code 1 if something is wrong."""
    from shoalfs.fs.admin.host import ThisMachine
    from shoalfs.fs.admin.host_checks import Mark, examine

    found = load(config or joined.default_config(StateDir()), {"net.transport": transport})
    wrong = False
    rows = []
    for line in examine(ThisMachine(), found):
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


def as_json(line: "Line") -> dict[str, str]:
    """Keys are only ever added."""
    return {"mark": line.mark.value.lower(), "topic": line.topic, "text": line.text, "next": line.next}
