"""DirectoryNames: finds the name of a directory in bounded steps. Pure.

A directory knows its parent, but not its name, and the parent may have millions of entries. So a search stops when its
budget is spent, and the next request continues it. The subdirectories that it passes are remembered. A remembered name
is checked before it is used, so nothing here has to be invalidated.
"""

import stat
from dataclasses import dataclass
from typing import Final, NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Inode
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_NAMES_MAX: Final = 50_000  # in each of the two tables: at most 20 MB
_SEARCHES_MAX: Final = 1_000


class BudgetSpentError(Exception):
    """The request has read as many rows as it may."""


@dataclass(slots=True)
class Budget:
    """The rows that a request may still read."""

    rows: float


class _Search(NamedTuple):
    parent: InodeId
    cookie: int  # where it goes on
    is_whole: bool  # it has begun at the first entry


class DirectoryNames:
    def __init__(self) -> None:
        self._found: dict[InodeId, bytes] = {}  # apart from those passed, so that no search evicts another's result
        self._passed: dict[InodeId, bytes] = {}
        self._searches: dict[InodeId, _Search] = {}
        self._last_cookies: dict[InodeId, int] = {}  # by parent: trees are mostly removed in the order of listings

    def find(self, txn: ReadTxn, directory: Inode, budget: Budget) -> bytes | None:
        """Return a directory's name, or None if its parent has no entry for it.

        Raises BudgetSpentError, DamagedRecord.
        """
        ino, parent = directory.ino, directory.parent
        for name in filter(None, (self._found.get(ino), self._passed.get(ino))):
            entry = records.DENTRY.load(txn, keys.dentry(parent, name))
            if entry is not None and entry.ino == ino:
                _put(self._found, ino, name, _NAMES_MAX)
                return name
        search = self._searches.pop(ino, None)
        if search is None or search.parent != parent:
            search = _Search(parent, cookie := self._last_cookies.get(parent, 0), is_whole=not cookie)
        found = self._scan(txn, ino, search, budget)
        if found is None and not search.is_whole:
            return self._scan(txn, ino, _Search(parent, 0, is_whole=True), budget)
        return found

    def _scan(self, txn: ReadTxn, ino: InodeId, search: _Search, budget: Budget) -> bytes | None:
        for key, value in txn.range(keys.listing(search.parent, search.cookie), keys.under(b"E", search.parent)[1]):
            if budget.rows <= 0:
                _put(self._searches, ino, search._replace(cookie=keys.second_field(key)), _SEARCHES_MAX)
                raise BudgetSpentError
            budget.rows -= 1
            row = records.LISTING.decode(key, value)
            if row.ino == ino:
                _put(self._last_cookies, search.parent, keys.second_field(key), _SEARCHES_MAX)
                _put(self._found, ino, row.name, _NAMES_MAX)
                return row.name
            if row.kind in (stat.S_IFDIR, 0):  # rows from before cluster version 9 have no type
                _put(self._passed, row.ino, row.name, _NAMES_MAX)
        return None


def _put[K, V](table: dict[K, V], key: K, value: V, count_max: int) -> None:
    if len(table) >= count_max and key not in table:
        table.clear()
    table[key] = value
