"""Which directory, user or group a command means, and what each is called."""

import enum
import grp
import os
import pwd
import re
from contextlib import suppress
from typing import NamedTuple

from shoalfs.base.errors import UserError
from shoalfs.base.ids import ROOT_INODE, InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.host import mountinfo
from shoalfs.host.connection import Operator
from shoalfs.host.typed_paths import read_path
from shoalfs.mds.messages import DEFAULT_ID, GETATTR, READDIR, ROOT_CREDENTIALS, Account, AccountKind, GetAttr, ReadDir


class Order(enum.StrEnum):
    SIZE = "size"
    FILES = "files"
    NAME = "name"


class Subject(NamedTuple):
    """The directory, user or group that a command is about.

    ``which`` is an account, or a path from the root of the filesystem. ``mount`` contains that path.
    """

    name: str
    which: Account | bytes
    mount: mountinfo.Mount | None = None


def at_path(path: str) -> Subject:
    """Return the directory that a typed path means. Raises UserError."""
    found = read_path(path)
    return Subject(path, os.fsencode(found.path), found.mount)


def choose(
    path: str | None, user: str | None, group: str | None, *, default_user: bool, default_group: bool
) -> Subject:
    """Return the directory, user, group or default that the options name.

    Raises UserError unless exactly one of them is given.
    """
    if sum(one is not None for one in (path, user, group)) + default_user + default_group != 1:
        raise UserError("quota: name one of PATH, --user USER, --group GROUP, --default-user and --default-group")
    if path is not None:
        return at_path(path)
    if default_user or default_group:
        kind = AccountKind.USER if default_user else AccountKind.GROUP
        return Subject(f"the default for {kind.name.lower()}s", Account(kind, DEFAULT_ID))
    return Subject(f"user {user}" if group is None else f"group {group}", owner_named("quota", user, group))


def owner_named(command: str, user: str | None, group: str | None) -> Account:
    """The account of --user, or else of --group. Raises UserError."""
    kind, text = (AccountKind.GROUP, group or "") if user is None else (AccountKind.USER, user)
    option = f"{command}: --{kind.name.lower()} {text}"
    if re.fullmatch("[0-9]{1,10}", text):
        if int(text) >= DEFAULT_ID:
            raise UserError(f"{option}: this is no id: the highest is {DEFAULT_ID - 1}")
        return Account(kind, int(text))
    try:
        return Account(kind, grp.getgrnam(text).gr_gid if user is None else pwd.getpwnam(text).pw_uid)
    except (KeyError, ValueError):
        raise UserError(f"{option}: no such name on this machine: give the numeric id") from None


def owner_name(account: Account) -> str:
    """The name that this machine has for the user or group, or else its number."""
    if account.is_default:
        return "(default)"
    with suppress(KeyError):
        is_user = account.kind is AccountKind.USER
        return pwd.getpwuid(account.id).pw_name if is_user else grp.getgrgid(account.id).gr_name
    return str(account.id)


class Names:
    """Names of accounts. A directory does not know its name, so the directories above it are listed, each once."""

    def __init__(self, operator: Operator) -> None:
        self._leader = operator.leader
        self._subdirectories: dict[InodeId, dict[InodeId, bytes]] = {}

    async def of(self, account: Account) -> str:
        """The path, or the name that this machine has for the user or group, or its number. Raises ShoalError."""
        if account.kind is AccountKind.DIRECTORY:
            return os.fsdecode(await self._path(InodeId(account.id)))
        return owner_name(account)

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
