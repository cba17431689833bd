"""`shoal bench DIR`: its options, and their defaults from the machine and the launcher."""

import os
import re
import secrets
import signal
from typing import Annotated, Any, Final

import typer

from shoalfs.base import values
from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.limits import MIB
from shoalfs.base.machine_processors import processors
from shoalfs.cli.bench import launchers, report, running
from shoalfs.cli.bench.meeting import open_meeting
from shoalfs.cli.bench.plan import PARTS, Settings
from shoalfs.cli.options import parsed, seconds_option
from shoalfs.cli.output import Format, OutputOption, print_json
from shoalfs.cli.readable import size
from shoalfs.host import mountinfo

_SIZE_BYTES: Final = 32 << 30
_FILES_MAX: Final = 200_000
_FREE_PART: Final = 10  # of what is free, for each workload: the space of the one before may not be free yet


def bench(
    directory: Annotated[str, typer.Argument(metavar="DIR", help="A directory that you can write, on any filesystem.")],
    only: Annotated[str, typer.Option("--only", metavar="NAME,...", help="The workloads to run.")] = ",".join(PARTS),
    seconds: Annotated[float, seconds_option("--seconds", 0.01, 3_600, "Seconds for each workload.")] = 15.0,
    processes: Annotated[
        int | None,
        typer.Option(
            "--processes", metavar="N", min=1, max=256, help="On each machine; default: two for a core, from 8 to 32."
        ),
    ] = None,
    size_text: Annotated[
        str | None,
        typer.Option(
            "--size",
            metavar="SIZE",
            help="The most that a machine stores; default: 32GiB, and for all at most a tenth of the free space.",
        ),
    ] = None,
    machines: Annotated[
        int | None,
        typer.Option(
            "--machines",
            metavar="N",
            min=1,
            max=10_000,
            help="How many of these commands run together; default: as srun, mpirun or torchrun say, or 1.",
        ),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="The same on all machines, if several runs share DIR.")
    ] = None,
    wait: Annotated[float, seconds_option("--wait", 0.1, 86_400, "Seconds to wait for the other machines.")] = 300.0,
    output: OutputOption = Format.TABLE,
) -> None:
    """Measure an epoch, a checkpoint, a model load, a shared directory and a shared file, in a few minutes. It checks
    the bytes that it reads, and removes its files. Start it on many machines at once with srun, mpirun, torchrun or
    ssh: they meet in DIR, and one of them prints the result. That ends with a report without names of hosts, paths or
    users, which you can publish; in JSON it is `public`."""
    if not (seconds > 0 and wait > 0):  # nan passes every bound
        raise typer.BadParameter("expected a number", param_hint="--seconds or --wait")
    if not set(parts := tuple(only.split(","))) <= set(PARTS):
        raise typer.BadParameter(f"expected some of {', '.join(PARTS)}", param_hint="--only")
    if name is not None and not re.fullmatch(r"[\w.-]{1,64}", name, re.ASCII):
        raise typer.BadParameter("expected up to 64 letters, digits, dots and dashes", param_hint="--name")
    directory = os.path.realpath(directory)
    if not os.path.isdir(directory) or not os.access(directory, os.W_OK | os.X_OK):
        raise UserError(f"bench: {directory}: name a directory in which you can create files")
    machines = machines or launchers.count(os.environ, has_terminal=_has_terminal())
    processes = processes or min(32, max(8, 2 * processors()))
    settings = Settings(processes, seconds, *_room(directory, size_text, machines, processes), parts)
    name = name or (launchers.name(os.environ) if machines > 1 else secrets.token_hex(4))
    if (found := _run(directory, name, machines, wait, settings)) is not None:
        (print_json if output is Format.JSON else report.show)(found)


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def _run(directory: str, name: str, machines: int, wait_s: float, settings: Settings) -> dict[str, Any] | None:
    """The report; None: another member prints it."""
    mount = mountinfo.mount_of(directory, mountinfo.mounts())
    for number in (signal.SIGTERM, signal.SIGHUP):  # as a scheduler and ssh end it
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    try:
        with open_meeting(os.path.join(directory, f"shoal-bench-{os.geteuid()}-{name}"), machines, wait_s) as meeting:
            outcome = running.run(meeting, settings, is_shoal=mount is not None and mount.is_shoal)
    except ShoalError as error:
        raise ShoalError(f"bench: {directory}: {error}") from error
    filesystem = "unknown" if mount is None else mount.fstype
    return report.as_json(directory, filesystem, outcome) if meeting.is_chair else None


def _room(directory: str, size_text: str | None, machines: int, processes: int) -> tuple[int, int]:
    """The bytes and files that each machine may use. Some filesystems report no totals."""
    found = os.statvfs(directory)
    free_bytes = found.f_bavail * found.f_frsize // machines if found.f_blocks else None
    size_bytes = _SIZE_BYTES if free_bytes is None else min(_SIZE_BYTES, free_bytes // _FREE_PART)
    if size_text is not None:
        size_bytes = parsed("--size", size_text, values.size_bytes)
    if free_bytes is not None and size_bytes > free_bytes:
        raise UserError(f"bench: {directory}: only {size(free_bytes)} are free for each machine: lower --size")
    if size_bytes < processes * MIB:
        raise UserError(f"bench: {size(size_bytes)} are under 1 MiB for a process: raise --size, or lower --processes")
    return size_bytes, min(_FILES_MAX, found.f_favail // _FREE_PART // machines if found.f_files else _FILES_MAX)
