"""`shoal rm`: removes a tree without a system call for each name."""

import os
from typing import Annotated

import trio
import typer

from shoalfs.base.errors import UserError
from shoalfs.cli.options import ConfigOption, MdsOption, StateOption
from shoalfs.cli.output import Format, OutputOption, print_json
from shoalfs.client.connect import connect_async
from shoalfs.client.mount_paths import client_path
from shoalfs.client.removal import Report, refuse_mounts, remove
from shoalfs.host import mountinfo
from shoalfs.process.progress import Meter, say


def rm(
    path: Annotated[str, typer.Argument(metavar="PATH", help="A directory or file in a mount, or shoal://PATH.")],
    output: OutputOption = Format.TABLE,
    mds: MdsOption = None,
    config: ConfigOption = None,
    state: StateOption = None,
) -> None:
    """Remove a directory with everything in it, with your permissions. The trash and snapshots keep files as after
    `rm -r`. After an interruption, run it again. Exit code 1 if anything is left."""
    named = client_path(path).rstrip("/")
    if os.path.basename(named) in ("", ".", ".."):
        raise UserError(f"rm: {path}: the root, . and .. are not removed: give the directory's name")
    if path.startswith("shoal://"):
        ino = None
        connecting = connect_async(mds or None, config=config, state=state, label="rm")
    else:
        ino = os.lstat(named).st_ino  # the working directory's path is outdated if another machine has moved it
        point, named = _in_mount(named)
        connecting = connect_async(point, label="rm")

    def failed(below: bytes, why: str) -> None:
        say(f"failed: {os.path.join(path, os.fsdecode(below))}: {why}")

    async def run() -> None:
        async with connecting as client:
            await remove(client, named, report, ino)

    with Meter("removing", "names") as meter:
        report = Report(meter.advance, failed)
        trio.run(run)
    if output is Format.JSON:
        print_json(as_json(report))
    else:
        say(f"{report.files} files and {report.directories} directories removed, {report.failed} failed")
    if report.failed:
        raise typer.Exit(1)


def as_json(report: Report) -> dict[str, int]:
    return {"files": report.files, "directories": report.directories, "failed": report.failed}


def _in_mount(path: str) -> tuple[str, str]:
    """The mount point, and the path from there."""
    above, name = os.path.split(path)
    real, mounts = os.path.join(os.path.realpath(above), name), mountinfo.mounts()
    mount = mountinfo.mount_of(real, mounts)
    if mount is None or not mount.is_shoal or mount.is_read_only:
        raise UserError(f"rm: {path}: not in a writable mount of shoalfs: name it in one, or as shoal://PATH")
    refuse_mounts(real)
    return mount.point, "/" + os.path.relpath(real, mount.point)
