"""Ranking: the users or groups that have most, for `shoal quota list` and the web page."""

from typing import Any

from shoalfs.cli.commands.quotas.accounts import Order, owner_name
from shoalfs.mds.messages import AccountStatus


class Ranking:
    """Keeps the first ``top`` accounts in this order; None: all. ``count``: how many were added."""

    def __init__(self, order: Order, top: int | None) -> None:
        self._order = order
        self._top = top
        self._kept: list[tuple[Any, AccountStatus]] = []
        self.count = 0

    def add(self, status: AccountStatus) -> None:
        self.count += 1
        self._kept.append(((self._rank(status), status.account), status))
        if self._top is not None and len(self._kept) > 2 * self._top:
            self._cut()

    def first(self) -> list[AccountStatus]:
        self._cut()
        return [status for _, status in self._kept]

    def _rank(self, status: AccountStatus) -> int | str:
        if self._order is Order.NAME:
            return owner_name(status.account)
        return -(status.usage.size_bytes if self._order is Order.SIZE else status.usage.inodes)

    def _cut(self) -> None:
        self._kept = sorted(self._kept, key=lambda one: one[0])[: self._top]
