"""The options by which commands are given their cluster, and the reading of values in options."""

import sys
from collections.abc import Callable
from typing import Annotated, Any

import typer

from shoalfs.base import values
from shoalfs.base.errors import UserError
from shoalfs.host.connection import CONFIG_ENV, ClusterChoice
from shoalfs.process import advice

ConfigOption = Annotated[
    str | None, typer.Option("--config", envvar=CONFIG_ENV, metavar="FILE", help="Configuration file (TOML).")
]
MdsOption = Annotated[
    list[str] | None, typer.Option("--mds", metavar="ADDRESS", help="Address of a metadata node; may be repeated.")
]
StateOption = Annotated[
    str | None,
    typer.Option(
        "--state", envvar="SHOAL_STATE", metavar="DIR", help="State directory of a cluster that `shoal up` created."
    ),
]
FilesystemOption = Annotated[
    str | None,
    typer.Option("--filesystem", metavar="NAME", help="One of the cluster's filesystems, if it has several."),
]
ClusterOptions = Annotated[
    ClusterChoice, {"mds": MdsOption, "config": ConfigOption, "state": StateOption, "filesystem": FilesystemOption}
]
"""The type of a command's parameter that stands for these options: the command gets them as one value
(`cli/table.py`)."""
FileOptions = Annotated[ClusterChoice, {"config": ConfigOption, "state": StateOption, "filesystem": FilesystemOption}]
"""As :data:`ClusterOptions`, for a command that takes no --mds."""
ServerStateOption = Annotated[
    str | None,
    typer.Option(
        "--state",
        envvar="SHOAL_STATE",
        metavar="DIR",
        help="State directory of the servers; default for root: /var/lib/shoalfs.",
    ),
]
JoinedOptions = Annotated[ClusterChoice, {"config": ConfigOption, "state": ServerStateOption}]
"""As :data:`ClusterOptions`, for a command about a machine that has joined."""
EndpointOption = Annotated[str | None, typer.Option(metavar="URL", help="Endpoint of the object store.")]
RegionOption = Annotated[str | None, typer.Option(help="Region of an S3 bucket.")]
CredentialsOption = Annotated[
    str | None, typer.Option(metavar="FILE", help="Credentials of the object store, instead of the environment's.")
]
YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]


def confirm(what: str) -> None:
    """Say what a command would destroy, and ask. Raises UserError without a terminal, and typer.Abort."""
    if not sys.stdin.isatty():
        raise UserError(f"{what}: add --yes to confirm")
    typer.confirm(f"{advice.qualified(what)}. Go on?", abort=True, err=True)


def parsed[T](option: str, text: str, parse: Callable[[str], T]) -> T:
    """Parse an option's value with a function of `base/values.py`. Raises UserError, which names the option."""
    try:
        return parse(text)
    except ValueError as error:
        raise UserError(f"{option}: {error}") from error


def period_s(option: str, text: str, parse: Callable[[str], int] = values.duration_s) -> int:
    """A duration that cannot be 0. Raises UserError."""
    if not 0 < (seconds := parsed(option, text, parse)) < 10**8 * 86_400:
        raise UserError(f"{option} {text}: out of range: give a duration such as 15min")
    return seconds


def seconds_option(name: str, least_s: float, most_s: float, text: str) -> Any:
    """An option that takes a duration or a number of seconds, and gives a float."""

    def parse(value: str | float) -> float:
        try:
            seconds = float(value)
        except ValueError:
            seconds = parsed(name, str(value), values.duration_ms) / 1_000
        if not least_s <= seconds <= most_s:
            raise UserError(f"{name} {value}: expected {least_s:g} to {most_s:g} seconds")
        return seconds

    return typer.Option(name, parser=parse, metavar="S", help=text)
