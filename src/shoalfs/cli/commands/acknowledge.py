"""`shoal acknowledge`."""

import os
import shlex
from typing import Annotated, Any

import typer

from shoalfs.base.errors import ShoalError
from shoalfs.cli import readable
from shoalfs.cli.output import Format, OutputOption, print_json, print_line
from shoalfs.host import lost_changes, mountinfo
from shoalfs.host.mount_attributes import LossPage, LostChange
from shoalfs.host.typed_paths import read_mounted
from shoalfs.process.progress import say


def acknowledge(
    path: Annotated[str, typer.Argument(metavar="MNT", help="Mount point, or any path in the mount.")],
    only_lists: Annotated[
        bool, typer.Option("--list", "--dry-run", help="Only list the lost changes, and acknowledge nothing.")
    ] = False,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the changes that a mount has lost, and let their jobs and users make changes there again.

    After a loss their changes get EIO, so that no job marks incomplete output as done. Look at --list first: after
    the acknowledgement only the mount's log has the paths. Root and the mount's owner see and acknowledge all losses,
    and other users their own. The former also end the message of `shoal status` about lost locks.
    """
    point = _point_of(path)
    seen = lost_changes.read(point)
    if output is Format.JSON:
        print_json(as_json(point, seen))
    else:
        _print(point, seen)
    if only_lists:
        if seen.count or seen.fenced:
            say(f"nothing was acknowledged: when these are dealt with, run `shoal acknowledge {shlex.quote(point)}`")
        return
    if not lost_changes.acknowledge(point, seen):
        raise ShoalError(f"acknowledge: {point}: more was lost meanwhile, so nothing is acknowledged: run it again")
    left = lost_changes.first_page(point).fenced
    if lifted := [name for name in seen.fenced if name not in left]:
        say(f"{', '.join(lifted)} may make changes again")
    if left:
        raise ShoalError(f"acknowledge: {point}: {', '.join(left)} may have lost more than you see: ask an operator")


def _point_of(path: str) -> str:
    """A mount point is not accessed, because that would wait for the cluster. Raises UserError."""
    mount = mountinfo.mounted_at(os.path.abspath(path), mountinfo.mounts())
    return (mount if mount is not None and mount.is_shoal else read_mounted(path)[0]).point


def as_json(point: str, seen: LossPage) -> dict[str, Any]:
    """A mount's losses and fences, as JSON. Keys are only ever added."""
    return {
        "mount": point,
        "changes": [_row(point, change) for change in seen.changes],
        "left_out": _left_out(seen),
        "fenced": list(seen.fenced),
    }


def _left_out(seen: LossPage) -> int:
    return max(0, seen.count - len(seen.changes))


def _row(point: str, change: LostChange) -> dict[str, Any]:
    path, *new = (point + os.fsdecode(one) if one.startswith(b"/") else os.fsdecode(one) for one in change.paths)
    return {
        "lost_ns": change.at_ns,
        "uid": change.uid,
        "user": None if change.uid is None else readable.user(change.uid),
        "call": change.call,
        "path": path,
        "new_path": new[0] if new else None,
    }


def _print(point: str, seen: LossPage) -> None:
    """Print the lost changes; not as a table, which would break long paths into lines."""
    rows = [_row(point, change) for change in seen.changes]
    user_chars = max((len(row["user"] or "?") for row in rows), default=0)
    for row in rows:
        paths = " -> ".join(filter(None, (row["path"], row["new_path"])))
        who = f"{row['user'] or '?':{user_chars}}"
        print_line(f"{readable.date(row['lost_ns'])}  {who}  {row['call']:10}  {paths}")
    if left_out := _left_out(seen):
        say(f"{left_out} older changes were lost, too, and do not fit into the list: the mount's log may name them")
    if seen.is_searching:
        say("some paths are not found yet, and stay on the list: run this again later")
    elif not seen.count:
        say(f"no lost changes are listed for you on {point}")
