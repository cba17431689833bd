"""`shoal acknowledge`."""

from typing import Annotated

import typer

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.host import mount_attributes
from shoalfs.process.progress import say


def acknowledge(
    path: Annotated[str, typer.Argument(metavar="MNT", help="Mount point, or any path in the mount.")],
) -> None:
    """Let jobs and users that have lost changes on a mount make changes there again.

    After a loss their changes get EIO, so that no job marks incomplete output as done. Check that output first. Root
    and the mount's owner acknowledge all losses, and other users their own.
    """
    try:
        lifted, left = mount_attributes.read(path, mount_attributes.ACKNOWLEDGE, tuple[list[str], list[str]])
    except UserError as error:
        raise UserError(f"acknowledge: {path}: not in shoalfs 0.8.0 or later: name the mount point") from error
    if left and not lifted:
        raise ShoalError(f"acknowledge: {path}: the losses of {', '.join(left)} are not yours: use sudo")
    say(f"{', '.join(lifted)} may make changes again" if lifted else f"no job or user is fenced on {path}")
