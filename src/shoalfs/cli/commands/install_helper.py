"""`shoal install-mount-helper`: lets mount(8), and so fstab(5), find an installation of shoalfs.

mount(8) and umount(8) look for their helpers in /sbin only. pip and pipx install them beside the interpreter of an
environment. Links lead there, also after shoalfs is upgraded in that environment.
"""

import os
from typing import Annotated

import typer

from shoalfs.base.errors import UserError
from shoalfs.host import mount_helper_link
from shoalfs.process.progress import say


def install_mount_helper(
    remove: Annotated[bool, typer.Option("--remove", help="Uninstall the helpers.")] = False,
) -> None:
    """Install the helpers of mount(8) and umount(8). `mount -t shoal` and /etc/fstab then use this installation, and
    `umount` waits until pending writes are committed."""
    try:
        if remove:
            say(mount_helper_link.take_all_away())
            return
        target = mount_helper_link.helper()
        say(mount_helper_link.link(mount_helper_link.PLACE, target))
        if done := mount_helper_link.link_umount_helper():
            say(done)
    except PermissionError as error:
        again = f"sudo {mount_helper_link.command()}{' --remove' if remove else ''}"
        raise UserError(f"{mount_helper_link.PLACE}: {error.strerror}: {again}") from None
    if owner := os.stat(target).st_uid:
        say(f"user {owner} can change {target}, which root runs: for several users, install shoalfs as root")
