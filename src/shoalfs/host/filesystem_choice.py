"""The one rule by which a command chooses among a cluster's filesystems. docs/operations/filesystems.md states it.

It takes the filesystem of the mount that its path leads into, else the one that an option names, else that of
SHOAL_MOUNT or the working directory, else the first. Two cases have two meanings, and are refused:

- a path in a mount of another filesystem than the option names;
- ``shoal://PATH`` without an option, typed in a further filesystem: to programs that is a path in the first.
"""

import os
from contextlib import suppress
from typing import NamedTuple

from shoalfs.base.errors import UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.host import filesystems, joined, mountinfo
from shoalfs.host.typed_paths import SCHEME, TypedPath
from shoalfs.host.usable_mounts import MOUNT_ENV


class Chosen(NamedTuple):
    """``name`` is empty if no other filesystem is known. ``config``: if the options do not lead there by themselves.
    ``why``: for people, if they have not typed it."""

    name: str = ""
    config: str | None = None
    why: str = ""


def choose(named: str, config: str | None, path: TypedPath | None, place: str | None) -> Chosen:
    """``named``: the filesystem of the options, if any. ``config``: their configuration. ``place``: the path in
    SHOAL_MOUNT, if that counts. Raises UserError."""
    if path is not None and path.mount is not None:
        cluster, _, name = joined.filesystem_shown(path.mount).partition("/")
        if named and named != (name := name or FIRST):
            remedy = f"leave out the option, or name a path of {named}"
            raise UserError(f"{path.text} is in the filesystem {name}, but the options name {named}: {remedy}")
        return _among_several(name, joined.config_named(cluster) if cluster else None)
    if named or config is None:
        return _among_several(named, config)
    cluster, _, name = _filesystem_at(place or "/proc/self/cwd").partition("/")
    if name in ("", FIRST) or cluster != joined.name_of(config):
        return _among_several(FIRST, config)
    if not place and path is not None and path.text.startswith(SCHEME):
        remedy = f"add --filesystem {name} or --filesystem {FIRST}"
        raise UserError(f"{path.text}: the working directory is in the filesystem {name}: {remedy}")
    why = f", as {MOUNT_ENV if place else 'the working directory'} is there"
    return Chosen(name, filesystems.config_of(config, name), why)


def _among_several(name: str, config: str | None) -> Chosen:
    return Chosen(name if config is not None and (name != FIRST or _has_further(config)) else "")


def _has_further(config: str) -> bool:
    """By this machine's copy of the table; an ordinary user has only the mounts."""
    if filesystems.has_several(config):
        return bool(filesystems.table_of(config, asks=False).further)
    first, mounts = joined.filesystem_of(config), mountinfo.mounts()
    names = {mountinfo.filesystem_of(one, mounts) for one in mounts if one.is_shoal} - {first}
    return any(one.startswith(first.removesuffix(FIRST)) for one in names)


def _filesystem_at(path: str) -> str:
    """As :func:`joined.filesystem_shown`. The link to the working directory is read without asking its mount."""
    with suppress(OSError):
        real = os.readlink(path) if path.startswith("/proc/") else os.path.realpath(path)
        if (mount := mountinfo.mount_of(real, mountinfo.mounts())) is not None and mount.is_shoal:
            return joined.filesystem_shown(mount)
    return ""
