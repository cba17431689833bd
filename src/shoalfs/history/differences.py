"""Lists what differs between two states of a tree."""

from collections.abc import Callable
from typing import Literal, NamedTuple

from shoalfs.history.comparison import Change, Comparison, Pair, Side
from shoalfs.transfer.entries import Entry
from shoalfs.transfer.ledger import new_ledger

Kind = Literal["added", "removed", "modified", "unreadable"]


class Difference(NamedTuple):
    """One path that differs.

    The path is relative, and ends with a slash for a directory. A directory that is added or removed stands for its
    whole tree.
    """

    change: Kind
    path: str


async def differences(old: Side, new: Side, found: Callable[[Difference], None]) -> None:
    """Directory by directory, each in the order of its names. Raises OSError."""

    def report(change: Kind, side: Side, entry: Entry) -> None:
        path = (side.relative(entry.path) or b".").decode(errors="surrogateescape")
        found(Difference(change, f"{path}/" if entry.is_dir else path))

    with new_ledger() as ledger:
        comparison, left = Comparison(old, new, ledger), list[Pair]()

        async def compare(pairs: list[Pair]) -> None:
            below = []
            for (before, after), change in zip(pairs, await comparison.changes(pairs), strict=True):
                if before is not None and after is not None and not (before.mode and after.mode):  # stat(2) has failed
                    report("unreadable", new, after)
                    continue
                if before is not None and after is not None and before.is_dir == after.is_dir:
                    if change is not Change.NONE:
                        report("modified", new, after)
                    below += [Pair(before, after)] if after.is_dir else []
                    continue
                if before is not None:
                    report("removed", old, before)
                if after is not None:
                    report("added", new, after)
            left.extend(reversed(below))

        await compare([top := Pair(await old.tree.look_up(old.name), await new.tree.look_up(new.name))])
        while left:
            directory = left.pop()
            try:
                await compare(await comparison.pairs(directory) or [])
            except PermissionError:
                if directory == top or directory.new is None:
                    raise
                report("unreadable", new, directory.new)
