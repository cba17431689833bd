"""Which directory, user or group a command means, and what each is called."""

import enum
import errno
import grp
import os
import pwd
import re
from collections.abc import Awaitable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READDIR_ENTRIES_MAX
from shoalfs.host import mountinfo
from shoalfs.host.connection import Operator
from shoalfs.host.typed_paths import TypedPath, read_path
from shoalfs.mds.client.inode_path import find_links, find_names, path_in
from shoalfs.mds.messages import (
    DEFAULT_ID,
    GETATTR,
    READDIR,
    ROOT_CREDENTIALS,
    Account,
    AccountKind,
    GetAttr,
    Inode,
    ReadDir,
)


class Order(enum.StrEnum):
    SIZE = "size"
    FILES = "files"
    NAME = "name"


class Subject(NamedTuple):
    """The directory, user or group that a command is about.

    ``which`` is an account, or a path from the root of the filesystem. ``path`` is how that was typed.
    """

    name: str
    which: Account | bytes
    path: TypedPath | None = None

    @property
    def mount(self) -> mountinfo.Mount | None:
        return None if self.path is None else self.path.mount


def at_path(path: str) -> Subject:
    """Return the directory that a typed path means. Raises UserError."""
    found = read_path(path)
    return Subject(path, os.fsencode(found.path), found)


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
    except KeyError, ValueError:
        raise UserError(f"{option}: no such name on this machine: give the numeric id") from None


def owner_name(account: Account) -> str:
    """The name that this machine has for the user or group, or else its number."""
    if account.is_default:
        return "(default)"
    with suppress(KeyError):
        is_user = account.kind is AccountKind.USER
        return pwd.getpwuid(account.id).pw_name if is_user else grp.getgrgid(account.id).gr_name
    return str(account.id)


async def names_of(operator: Operator, accounts: Sequence[Account]) -> dict[Account, str]:
    """The path of each directory, and :func:`owner_name` of the others. A part of a path that was moved meanwhile is
    shown by its number, as in /a/#17. A directory that was removed meanwhile is left out. Raises ShoalError."""

    async def inode_of(ino: InodeId) -> Inode | None:
        found = await _unless_removed(operator.leader.ask(GETATTR, GetAttr(ino)))
        return None if found is None else found.inode

    async def names_in(directory: InodeId, inos: Collection[InodeId]) -> dict[InodeId, bytes]:
        request = ReadDir(ROOT_CREDENTIALS, directory, 0, READDIR_ENTRIES_MAX)
        return await _unless_removed(find_names(partial(operator.leader.ask, READDIR), request, inos)) or {}

    directories = {InodeId(one.id): one for one in accounts if one.kind is AccountKind.DIRECTORY}
    links = await find_links(inode_of, names_in, directories)
    names = {one: owner_name(one) for one in accounts if one.kind is not AccountKind.DIRECTORY}
    return names | {one: os.fsdecode(path) for ino, one in directories.items() if (path := path_in(links, ino))}


async def _unless_removed[T](asking: Awaitable[T]) -> T | None:
    try:
        return await asking
    except PosixError as error:
        if error.errno != errno.ESTALE:
            raise
        return None
