"""AccountCredits: how much this client may add to a user, a group or a directory before the leader knows of it.

The leader gives each session a part of the room of an account, for a few seconds (`mds/leader/quota_leases.py`). All
that the client adds to any account counts against each credit: written bytes, and the files that steps move to another
directory or owner. So does what was uncommitted when the credit was requested. However many credits a client has, it
therefore adds no more than the largest of them, which the leader accepts even if the room is gone by then.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

import trio

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import LARGE_CREDIT_BYTES_MAX
from shoalfs.fs.data.dirty_throttle import DirtyThrottle
from shoalfs.mds import messages as m

EVERYWHERE: Final = m.Account(m.AccountKind.DIRECTORY, 0)

_CREDIT_S: Final = 5.0
_ACCOUNTS_MAX: Final = 4_096


class TimedCredit(NamedTuple):
    """A credit with its expiry.

    It lasts until the counts of all that the client has added reach ``end_bytes`` or ``end_files``.
    """

    size_bytes: int
    files: int
    end_bytes: int
    end_files: int
    until_s: float

    @property
    def is_live(self) -> bool:
        return trio.current_time() < self.until_s


class Asked(NamedTuple):
    """What the leader had of this client when a credit was requested."""

    drained_bytes: int
    moved_bytes: int
    moved_files: int

    def granted(self, credit: m.Credit) -> TimedCredit:
        end_bytes = self.drained_bytes + self.moved_bytes + credit.size_bytes
        until_s = trio.current_time() + _CREDIT_S
        return TimedCredit(credit.size_bytes, credit.files, end_bytes, self.moved_files + credit.files, until_s)


class AccountCredits:
    """How much this client may add to each account before the leader knows of it.

    ``ended``: how often the credits were ended.
    """

    def __init__(self, budget: DirtyThrottle) -> None:
        self.ended = 0
        self._budget = budget
        self._credits = BoundedDict[m.Account, TimedCredit](_ACCOUNTS_MAX)
        # The quota tree of each directory, and until when that holds.
        self._trees = BoundedDict[InodeId, tuple[InodeId | None, float]](_ACCOUNTS_MAX)
        self._moved_bytes = self._moved_files = self._queued_bytes = 0
        self._queued: deque[tuple[int, int]] = deque()  # each uncommitted move: its number in the queue, and its size

    # --- counting ----------------------------------------------------------------------------------------------------

    def count_move(self, number: int, size_bytes: int) -> None:
        """The entry of the queue with this number moves a file into another account."""
        self._queued.append((number, size_bytes))
        self._queued_bytes += size_bytes
        self._moved_bytes += size_bytes
        self._moved_files += 1

    def forget_committed(self, is_queued: Callable[[int], bool]) -> None:
        while self._queued and not is_queued(self._queued[0][0]):
            self._queued_bytes -= self._queued.popleft()[1]

    def asking(self) -> Asked:
        moved_bytes, moved_files = self._moved_bytes - self._queued_bytes, self._moved_files - len(self._queued)
        return Asked(self._budget.drained_bytes, moved_bytes, moved_files)

    def left_bytes(self, credit: TimedCredit) -> int:
        return credit.end_bytes - self._budget.drained_bytes - self._budget.used_bytes - self._moved_bytes

    @property
    def has_moves(self) -> bool:
        """Whether bytes that steps move are uncommitted."""
        return self._queued_bytes > 0

    @property
    def overdraft_bytes(self) -> int:
        """How many more bytes the leader would accept if a quota without room were set now."""
        return LARGE_CREDIT_BYTES_MAX - self._budget.used_bytes - self._queued_bytes

    # --- credits -----------------------------------------------------------------------------------------------------

    def find(self, accounts: Iterable[m.Account], size_bytes: int, files: int) -> TimedCredit | None:
        """The credit that all these accounts have. None: one of them lacks room for this much."""
        found = []
        for account in accounts:
            if not (enough := [one for one in self._live(account) if self._covers(one, size_bytes, files)]):
                return None
            found.append(max(enough, key=self.left_bytes))
        return TimedCredit._make(map(min, zip(*found, strict=True)))

    def is_worth_asking(self, accounts: Iterable[m.Account], size_bytes: int, files: int) -> bool:
        """Whether new credits would cover this much, if they had the same size as the present ones."""
        asked = self.asking()
        for account in accounts:
            renewed = (asked.granted(m.Credit(one.size_bytes, one.files)) for one in self._live(account))
            is_known = account in self._credits and self._credits[account].is_live
            if is_known and not any(self._covers(one, size_bytes, files) for one in renewed):
                return False
        return size_bytes <= self.overdraft_bytes

    def _live(self, account: m.Account) -> list[TimedCredit]:
        keys = (account, EVERYWHERE) if account.kind is m.AccountKind.DIRECTORY else (account,)
        return [one for key in keys if (one := self._credits.get(key)) is not None and one.is_live]

    def _covers(self, credit: TimedCredit, size_bytes: int, files: int) -> bool:
        has_files = not files or self._moved_files + files <= credit.end_files
        return has_files and credit.size_bytes > 0 and size_bytes <= self.left_bytes(credit)

    def grant(self, asked: Asked, given: Mapping[m.Account, m.Credit]) -> None:
        for account, credit in given.items():
            self._credits[account] = asked.granted(credit)

    def note_tree(self, directory: InodeId, tree: InodeId | None) -> None:
        """Keep the directory's quota tree for as long as a credit."""
        self._trees[directory] = tree, trio.current_time() + _CREDIT_S

    def tree_of(self, directory: InodeId) -> InodeId | None:
        tree, until_s = self._trees.get(directory, (None, 0.0))
        return tree if trio.current_time() < until_s else None

    def end(self, *, with_refusals: bool = False) -> None:
        """End all credits. Refusals stay, or each call that goes to the leader for one would ask again first."""
        self.ended += 1
        self._trees.clear()
        for key in [key for key, one in self._credits.items() if with_refusals or one.size_bytes]:
            del self._credits[key]
