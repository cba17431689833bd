"""The users that access keys act as: their numbers and groups, from this machine's user database."""

import os
import pwd
import time
from typing import Final, NamedTuple

import trio

_KEEP_S: Final = 30.0  # a look-up may ask a server on the network


class Account(NamedTuple):
    uid: int
    gid: int
    groups: tuple[int, ...]


NOBODY: Final = Account(65534, 65534, ())


def look_up(user: str) -> Account:
    """The account of a user's name or number. Raises KeyError if there is no such name."""
    if user.isascii() and user.isdecimal():
        try:
            found = pwd.getpwuid(int(user))
        except KeyError:
            return Account(int(user), int(user), ())
    else:
        found = pwd.getpwnam(user)
    return Account(found.pw_uid, found.pw_gid, tuple(os.getgrouplist(found.pw_name, found.pw_gid)))


class Accounts:
    """Remembers accounts for half a minute."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[float, Account]] = {}

    async def find(self, user: str) -> Account:
        """As :func:`look_up`."""
        known = self._known.get(user)
        now = time.monotonic()
        if known is not None and now - known[0] < _KEEP_S:
            return known[1]
        account = await trio.to_thread.run_sync(look_up, user)
        self._known[user] = (now, account)
        return account
