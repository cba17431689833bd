"""`shoal install-mount-helper`: lets mount(8), and so fstab(5), find an installation of shoalfs.

mount(8) looks for ``mount.shoal`` in /sbin only. pip and pipx install it beside the interpreter of an environment. A
link leads there, also after shoalfs is upgraded in that environment.
"""

import os
from typing import Annotated

import typer

from shoalfs.base.errors import UserError
from shoalfs.host import mount_helper_link
from shoalfs.process.progress import say


def install_mount_helper(
    remove: Annotated[bool, typer.Option("--remove", help="Uninstall the helper.")] = False,
) -> None:
    """Install the mount helper, so that `mount -t shoal` and /etc/fstab use this installation."""
    try:
        if remove:
            say(mount_helper_link.take_away(mount_helper_link.PLACE))
            return
        target = mount_helper_link.helper()
        say(mount_helper_link.link(mount_helper_link.PLACE, target))
    except PermissionError as error:
        again = f"sudo {mount_helper_link.command()}{' --remove' if remove else ''}"
        raise UserError(f"{mount_helper_link.PLACE}: {error.strerror}: {again}") from None
    if owner := os.stat(target).st_uid:
        say(f"user {owner} can change {target}, which root runs: for several users, install shoalfs as root")
