"""Which directory, user or group a command means, and what each is called."""

import grp
import os
import pwd
import re
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from shoalfs.base.errors import UserError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.host import mountinfo
from shoalfs.host.connection import Operator
from shoalfs.host.typed_paths import read_path
from shoalfs.mds.messages import GETATTR, READDIR, ROOT_CREDENTIALS, Account, AccountKind, GetAttr, ReadDir


class Subject(NamedTuple):
    """``which``: an account, or a path from the root of the filesystem. ``mount``: the one that contains the path."""

    name: str
    which: Account | bytes
    mount: mountinfo.Mount | None = None


def at_path(path: str) -> Subject:
    """Raises UserError."""
    found = read_path(path)
    return Subject(path, os.fsencode(found.path), found.mount)


def choose(path: str | None, user: str | None, group: str | None) -> Subject:
    """Raises UserError unless exactly one of them is given."""
    if path is not None and user is None and group is None:
        return at_path(path)
    if user is not None and path is None and group is None:
        return Subject(
            f"user {user}", Account(AccountKind.USER, _id("--user", user, lambda: pwd.getpwnam(user).pw_uid))
        )
    if group is not None and path is None and user is None:
        gid = _id("--group", group, lambda: grp.getgrnam(group).gr_gid)
        return Subject(f"group {group}", Account(AccountKind.GROUP, gid))
    raise UserError("quota: name one of PATH, --user USER and --group GROUP")


def _id(option: str, text: str, look_up: Callable[[], int]) -> int:
    if re.fullmatch("[0-9]{1,10}", text):
        return int(text)
    try:
        return look_up()
    except (KeyError, ValueError):
        raise UserError(f"quota: {option} {text}: no such name on this machine: give the numeric id") from None


class Names:
    """Names of accounts. A directory does not know its name, so the directories above it are listed, each once."""

    def __init__(self, operator: Operator) -> None:
        self._leader = operator.leader
        self._subdirectories: dict[InodeId, dict[InodeId, bytes]] = {}

    async def of(self, account: Account) -> str:
        """The path, or the name that this machine has for the user or group, or its number. Raises ShoalError."""
        if account.kind is AccountKind.DIRECTORY:
            return os.fsdecode(await self._path(InodeId(account.id)))
        with suppress(KeyError):
            is_user = account.kind is AccountKind.USER
            return pwd.getpwuid(account.id).pw_name if is_user else grp.getgrgid(account.id).gr_name
        return str(account.id)

    async def _path(self, ino: InodeId) -> bytes:
        """A part that was moved meanwhile is shown by its number, as in /a/#17."""
        parts: dict[InodeId, bytes] = {}
        while ino != ROOT_INODE and ino not in parts:
            parent = (await self._leader.call(GETATTR, GetAttr(ino))).body.inode.parent
            if parent not in self._subdirectories:
                self._subdirectories[parent] = await self._listed(parent)
            parts[ino] = self._subdirectories[parent].get(ino, b"#%d" % ino)
            ino = parent
        return b"/" + b"/".join(reversed(parts.values()))

    async def _listed(self, directory: InodeId) -> dict[InodeId, bytes]:
        found: dict[InodeId, bytes] = {}
        cookie = 0
        while True:
            request = ReadDir(ROOT_CREDENTIALS, directory, cookie, READDIR_ENTRIES_MAX)
            page = (await self._leader.call(READDIR, request)).body
            found |= {entry.inode.ino: entry.name for entry in page.entries if entry.inode.is_dir}
            if page.eof or not page.entries:
                return found
            cookie = page.entries[-1].cookie
