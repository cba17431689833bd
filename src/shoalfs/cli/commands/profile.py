"""`shoal profile`: of a mount for some seconds, or of a job from its start to its end."""

import os
import shutil
import sys
from contextlib import redirect_stdout
from functools import partial
from typing import Annotated, Any, Final

import trio
import typer

from shoalfs.cli.help import Command
from shoalfs.cli.options import ConfigOption, seconds_option
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.cli.profile import job
from shoalfs.cli.profile import mount as profiling
from shoalfs.host import mountinfo, mountpoint, typed_paths
from shoalfs.host.connection import locate
from shoalfs.process.progress import say

_JOB: Final = "shoal.profile.job"


class CommandParser(Command):
    """Keeps the words after ``--`` apart, which the parser would take for MNT."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        at = args.index("--") if "--" in args else len(args)
        words = args[at + 1 :]
        if len(words) == 1 and os.path.exists(words[0]) and not shutil.which(words[0]):  # `-- MNT`
            return super().parse_args(ctx, args)
        ctx.meta[_JOB] = words
        return super().parse_args(ctx, args[:at])

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        return [*super().collect_usage_pieces(ctx), "[-- COMMAND...]"]


def profile(
    context: typer.Context,
    mnt: Annotated[
        str | None,
        typer.Argument(metavar="MNT", help="A mount on this machine, or a path in it; default for a COMMAND: all."),
    ] = None,
    seconds: Annotated[
        float,
        seconds_option("--seconds", 0.1, 86_400, "Seconds to record without a COMMAND, or until Ctrl-C."),
    ] = 10.0,
    output: OutputOption = Format.TABLE,
    config: ConfigOption = None,
) -> None:
    """Run COMMAND, and say how long it waited for storage, why, and what would help. Any user may do that; the report
    goes to stderr, or as JSON to stdout, and the exit code is that of COMMAND. Without COMMAND, show where the mount
    spends its time (kernel, metadata service, chunkservers, disks), by type of request, and list the slowest files."""
    if not seconds > 0:  # nan passes every bound
        raise typer.BadParameter("expected a number", param_hint="--seconds")
    mounts = mountinfo.mounts()
    if command := context.meta.get(_JOB):
        report = trio.run(job.run, command, _watched(mnt, mounts))
        if output is Format.JSON:
            print_json(report)
        else:
            with redirect_stdout(sys.stderr):
                for line in job.lines(report):
                    print_line(line)
        raise typer.Exit(report["exit_code"])
    if mnt is None:
        raise typer.BadParameter("expected a mount, or -- and a command", param_hint="MNT")
    mount, _ = typed_paths.read_mounted(mnt)
    on_begin = partial(say, f"profiling {mount.point} for {seconds:g} s, or until Ctrl-C")
    report = trio.run(profiling.run, mount, locate(None, config, None, mount), seconds, on_begin)
    (print_json if output is Format.JSON else profiling.show)(report)


def _watched(path: str | None, mounts: list[mountinfo.Mount]) -> list[mountinfo.Mount]:
    """Return the mounts to profile. Without a path, these are the mounts and data sets that this user can enter."""
    if path is None:
        shared = [one for one in mounts if one.owner in (None, os.geteuid()) or "allow_other" in one.options]
        return [one for one in shared if one.is_shoal or one.dataset]
    found = mountinfo.mount_of(mountpoint.absolute(path), mounts)
    return [found if found is not None and found.dataset else typed_paths.read_mounted(path)[0]]
