"""Manages the links in /sbin by which mount(8) and umount(8) find an installation of shoalfs."""

import os
import sys
from contextlib import suppress
from importlib import metadata
from typing import Final

from shoalfs.base.errors import UserError

PLACE: Final = "/sbin/mount.shoal"
UMOUNT_PLACE: Final = "/sbin/umount.fuse.shoalfs"  # named after the type that the kernel shows
_PACKAGE: Final = "/usr/lib/shoalfs/package/"
_NAME: Final = "mount.shoal"
_NAMES: Final = (_NAME, os.path.basename(UMOUNT_PLACE))


def command() -> str:
    """The command for root, for a shell whose PATH does not have the environment."""
    return f"{os.path.join(os.path.dirname(helper()), 'shoal')} install-mount-helper"


def helper() -> str:
    """The ``mount.shoal`` of this installation. Raises UserError if it has none."""
    try:
        installed = metadata.distribution("shoalfs")
    except metadata.PackageNotFoundError:
        installed = None
    for file in (installed and installed.files) or ():
        if file.name == _NAME:
            return os.path.normpath(file.locate())
    raise UserError(f"{_NAME}: not installed beside {sys.executable}: install shoalfs with pip or pipx")


def other_installation() -> str:
    """The helper that mount(8) uses, if that is of neither this installation nor the package; else empty."""
    with suppress(UserError):
        if (used := _leads_to(PLACE)) and not used.startswith(_PACKAGE) and used != helper():
            return used
    return ""


def link_umount_helper() -> str:
    """Link the helper of umount(8) to the installation that mount(8) uses. Returns what was done; empty if it was there
    or that installation has none. Raises UserError, OSError."""
    mount_helper = _leads_to(PLACE)
    target = os.path.join(os.path.dirname(mount_helper), os.path.basename(UMOUNT_PLACE))
    if not mount_helper or not os.path.exists(target) or _leads_to(UMOUNT_PLACE) == target:
        return ""
    return link(UMOUNT_PLACE, target)


def take_all_away() -> str:
    """As :func:`take_away`, for both links."""
    return "; ".join(take_away(place) for place in (PLACE, UMOUNT_PLACE) if place == PLACE or os.path.lexists(place))


def link(place: str, target: str) -> str:
    """Make ``place`` a link to ``target``. Returns what was done. Raises UserError if ``place`` is something else."""
    before = _leads_to(place)
    if before == target:
        return f"{place} is there already, and leads to {target}"
    beside = f"{place}.{os.getpid()}"
    os.symlink(target, beside)
    os.replace(beside, place)  # atomic: there is always a link
    return f"{place} leads to {target}{f', no longer to {before}' if before else ''}"


def take_away(place: str) -> str:
    """Remove the link. Returns what was done. Raises UserError if it is no link of shoalfs."""
    before = _leads_to(place)
    if not before:
        return f"{place} is not there"
    if before.startswith(_PACKAGE):
        return f"{place} stays: it belongs to the package shoalfs"
    os.unlink(place)
    return f"removed {place}, which led to {before}"


def _leads_to(place: str) -> str:
    """The installation that the link names, there or not; empty if there is no link. Raises UserError if a file is
    there."""
    try:
        target = os.readlink(place)
    except FileNotFoundError:
        return ""
    except OSError:
        target = ""
    if os.path.basename(target) not in _NAMES:
        raise UserError(f"{place}: not a link that shoalfs made: remove it, or the package that it belongs to, first")
    return target
