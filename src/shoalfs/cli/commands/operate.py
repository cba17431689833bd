"""`shoal config`, `shoal top` and `shoal debug`."""

import os
import time
from functools import partial
from typing import Annotated

import typer

from shoalfs.cli.cluster import shipped
from shoalfs.cli.options import ClusterOptions, ConfigOption, seconds_option
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.cli.readable import size
from shoalfs.cli.reports import bundle as bundling
from shoalfs.cli.reports import config_check, origins
from shoalfs.cli.reports import jobs as by_job
from shoalfs.cli.reports import top as viewing
from shoalfs.host import joined
from shoalfs.host.connection import call
from shoalfs.host.state_dir import StateDir
from shoalfs.process.log_format import is_journal, write_failure
from shoalfs.process.progress import say

config_app = typer.Typer(rich_markup_mode=None)
debug_app = typer.Typer(rich_markup_mode=None)


@config_app.command()
def show(
    origin: Annotated[bool, typer.Option("--origin", help="Show where each value comes from.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Print the configuration that a process would start with, defaults included, as TOML. In JSON, `value` has the
    type of its key."""
    rows = origins.describe(config or joined.default_config(StateDir()), os.environ)
    if output is Format.JSON:
        print_json(rows)
        return
    for line in origins.as_toml(rows, with_origin=origin):
        print_line(line)


@config_app.command()
def check(
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="Configuration file to check. It may be meant for another machine.")
    ],
    output: OutputOption = Format.TABLE,
) -> None:
    """Validate a configuration file: its keys, its values, and their consistency. Exit code 1 if it has errors. `shoal
    doctor` checks the certificates and peers that the file names."""
    found = config_check.mistakes(file)
    if output is Format.JSON:
        print_json(config_check.as_json(found))
    else:
        for line in found or [f"{file}: no errors"]:
            (write_failure if found and is_journal() else print_line)(line)  # as ExecReload=, with a priority
    if found:
        raise typer.Exit(1)


@config_app.command()
def template(
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="Template to print. Without it, the templates are listed.")
    ] = None,
) -> None:
    """Print a systemd unit for this installation, the alert rules for Prometheus, or the dashboard for Grafana."""
    for line in shipped.names() if name is None else shipped.text(name).splitlines():
        print_line(line)


def top(
    cluster: ClusterOptions,
    jobs: Annotated[bool, typer.Option("--jobs", help="Show Slurm jobs, pods, users and S3 keys instead.")] = False,
    interval_s: Annotated[float, seconds_option("--interval", 0.1, 3_600, "Seconds between updates.")] = 2.0,
    count: Annotated[
        int | None,
        typer.Option(
            "-n",
            "--count",
            min=1,
            help="Exit after N updates; default: run until Ctrl-C, or 1 update for JSON or a pipe.",
        ),
    ] = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show the load of each server and mount, live."""
    if not interval_s > 0:  # nan passes every bound
        raise typer.BadParameter("expected a number", param_hint="--interval")
    call(cluster.locate(), partial(by_job.run if jobs else viewing.run, interval_s, count, output))


@debug_app.command()
def bundle(
    cluster: ClusterOptions,
    file: Annotated[
        str | None, typer.Argument(metavar="FILE", help="Archive to create; default: shoal-debug-DATE-TIME.tar.gz.")
    ] = None,
) -> None:
    """Write an archive with the state of the cluster and this machine's versions, configuration, metrics and logs. Keys
    and credentials are left out. This also works while the cluster is down."""
    path = file or time.strftime("shoal-debug-%Y%m%d-%H%M%S.tar.gz")
    config = cluster.at().config
    if config is None and not cluster.mds:
        config = joined.default_config(StateDir(cluster.state))
    missing = bundling.write(path, bundling.parts(cluster.mds or [], config, cluster.state))
    if missing:
        say(f"not collected (see missing.txt in the archive): {', '.join(missing)}")
    say(
        f"{size(os.path.getsize(path))}; it contains host names and may contain file names: review it before you "
        "send it"
    )
    print_line(path)
