"""The one rule by which commands read a path. docs/reference/commands.md states it for users, under "Paths".

1. ``shoal://a/b`` is /a/b in the cluster that the options name.
2. A path of this machine that leads into a mount of shoalfs is that file, in the cluster of that mount.
3. Any other absolute path is *bare*, and is read as in 1. Commands that could be meant for a file of this machine, and
   would change files, refuse it: a mount that is missing or a variable that is empty must not lead to other files.

Two slips are refused: a place elsewhere that would pass for a relative path, and a root that an empty variable leaves.
"""

import errno
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from shoalfs.base.errors import PosixError, UserError, leaves
from shoalfs.host import mountinfo
from shoalfs.host.usable_mounts import is_not_admitted

SCHEME: Final = "shoal://"
HELP: Final = "in a mount, or in the cluster as shoal://a/b or /a/b"
HELP_NOT_BARE: Final = "in a mount, or in the cluster as shoal://a/b"
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9]*://")
_MISTYPED_URL: Final = re.compile(r"(shoal|s3|gs|az)(?::|//)/*(.*)", re.IGNORECASE | re.DOTALL)
_MOUNT_SOURCE: Final = re.compile(r"(\w[\w.-]*)/([a-z0-9][a-z0-9_-]*):(?:/+(.*))?", re.DOTALL)  # shoal/kv:/x
_ON_HOST: Final = re.compile(r"(?:[\w.-]+@)?(?:[A-Za-z][\w.-]*|\d+(?:\.\d+){3}|\[[\w:.%]+\]):(?!\d)")  # 10:30 is a time


@dataclass(frozen=True, slots=True)
class TypedPath:
    """A path that the user has typed, resolved.

    ``path`` leads from the root of the cluster. If it was named through a ``mount``, ``local`` is the resolved path on
    this machine.
    """

    text: str
    path: str
    mount: mountinfo.Mount | None = None
    local: str = ""

    @property
    def is_bare(self) -> bool:
        return self.mount is None and not self.text.startswith(SCHEME)

    @property
    def of_client(self) -> str:
        """The path for a client that was connected to the mount point, or without a mount to the cluster."""
        return self.path if self.mount is None else "/" + self.local.removeprefix(self.mount.point).lstrip("/")


def read_path(text: str, *, follow: bool = True, may_be_bare: bool = True) -> TypedPath:
    """What a path on the command line means; it need not exist. ``follow``: also the last name, if it is a symlink.
    Without a mount no symlink is followed here, and so ``..`` stays. Raises UserError."""
    if not text:
        raise UserError("a path is empty: name a file or directory")
    if text.startswith(SCHEME):
        return TypedPath(text, _from_root(text.removeprefix(SCHEME)))
    if _URL.match(text):
        raise UserError(f"{text}: this command takes no such URL: name a path {HELP_NOT_BARE}")
    check_local(text)
    above, name = os.path.split(text)
    is_whole = follow or name in ("", ".", "..")
    found = _in_mount(text, os.path.realpath(text) if is_whole else os.path.join(os.path.realpath(above), name))
    if found is None and may_be_bare and not is_whole:  # a symlink of this machine stands for where it leads
        found = _in_mount(text, os.path.realpath(text))
    if found is not None:
        return found
    if may_be_bare and text.startswith("/"):
        return TypedPath(text, _from_root(text))
    url = SCHEME + (_from_root(text)[1:] if text.startswith("/") else "PATH")
    raise UserError(f"{text}: not in a mount of shoalfs: name a path in one, or one of the cluster as {url}")


def check_local(text: str, *, is_target: bool = False) -> None:
    """Raise UserError if a relative path was probably meant as a place elsewhere, as ``shoal:/x`` and ``host:/x`` are.

    ``is_target``: the command would create it. Then ``host:x`` counts too, unless a file has that name.
    """
    first, escape = text.partition("/")[0], f"for a file of that name here, write ./{text}"
    if found := _MISTYPED_URL.fullmatch(text):
        raise UserError(f"{text}: not a URL: write {found[1].lower()}://{found[2]}; {escape}")
    if (found := _MOUNT_SOURCE.fullmatch(text)) and not os.path.lexists(f"{found[1]}/{found[2]}:"):
        remedy = f"write {SCHEME}{found[3] or '.'} with --filesystem {found[2]}"
        raise UserError(f"{text}: only `shoal mount` names a filesystem so: {remedy}; {escape}")
    if first.endswith(":") or (is_target and _ON_HOST.match(first) and not os.path.lexists(first)):
        raise UserError(f"{text}: other machines cannot be named so: use a mount, or {SCHEME}PATH; {escape}")
    if first == "~" and not os.path.lexists(first):
        raise UserError(f"{text}: the shell has not expanded the ~: write $HOME instead")


def check_not_root(command: str, text: str, *, or_mount_point: bool = True) -> None:
    """Raise UserError if ``text`` is what ``"$DIR/"``, ``"shoal://$DIR"`` or ``"$MNT/$DIR"`` give without the variable.

    It is for commands that remove or overwrite. A root that is meant has a dot behind it, which no variable leaves.
    """
    if not text.endswith("/"):
        return
    is_root = not text.removeprefix(SCHEME).strip("/")
    if is_root or (or_mount_point and mountinfo.mounted_at(os.path.realpath(text), mountinfo.mounts()) is not None):
        remedy = f"if you mean all of it, write {text}."
        raise UserError(f"{command}: {text} is the top of a filesystem, as an empty variable would leave it; {remedy}")


def read_mounted(text: str) -> tuple[mountinfo.Mount, str]:
    """The mount and the resolved path, for a command that works through the kernel. Raises UserError."""
    found = None if not text or text.startswith(SCHEME) else _in_mount(text, os.path.realpath(text))
    if found is None or found.mount is None:
        raise UserError(
            f"{text}: not in a mount of shoalfs, which this command needs: `findmnt -t fuse.shoalfs` lists them"
        )
    return found.mount, found.local


def first_mounted(texts: Iterable[str]) -> TypedPath | None:
    """The first of these places that is in a mount; the others may be anywhere, also URLs."""
    paths = (text for text in texts if text != "-" and "://" not in text)
    return next(filter(None, (_in_mount(text, os.path.realpath(text)) for text in paths)), None)


@contextmanager
def naming_both_readings(*paths: TypedPath) -> Iterator[None]:
    """Explain an error of the block by both readings of a bare path.

    If a bare path leads to no cluster or no file, the cause may be that a mount is missing. Raises UserError.
    """
    try:
        yield
    except Exception as error:
        bare, cause = [one.text for one in paths if one.is_bare], next(iter(leaves(error)))
        is_missing = isinstance(cause, OSError | PosixError) and cause.errno == errno.ENOENT
        if not bare or not (is_missing or is_not_admitted(cause.__cause__ or cause)):
            raise
        reason = getattr(cause, "strerror", None) or cause
        raise UserError(f"{bare[0]}: not in a mount of shoalfs; as a path of the cluster: {reason}") from error


def _in_mount(text: str, local: str) -> TypedPath | None:
    mount = mountinfo.mount_of(local, mountinfo.mounts())
    if mount is not None and mount.is_on_demand:
        with suppress(OSError):  # then nothing is mounted there
            os.stat(os.path.join(mount.point if local == mount.point else os.path.dirname(local), "."))
        mount = mountinfo.mount_of(local, mountinfo.mounts())
    if mount is None or not mount.is_shoal:
        return None
    return TypedPath(text, mountinfo.path_inside(local, mount), mount, local)


def _from_root(text: str) -> str:
    return "/" + "/".join(name for name in text.split("/") if name not in ("", "."))
