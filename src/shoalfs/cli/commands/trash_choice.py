"""Chooses what a restore brings back: the names of one removal.

All that a command like rm(1) has removed belongs together. Of another program it is what it has removed from each
directory since it last listed that (`fs/vfs/removals.py`). Where the records leave a doubt, nothing is chosen: a stale
journal rolls a database back, and a tree that lacks files looks whole. No gap in time decides anything.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from shoalfs.cli import readable
from shoalfs.mds.messages import REPLACEMENT, Removal, Trashed, TrashKind

_CANDIDATES_MAX: Final = 10
_GAP_NS: Final = 1_000_000_000  # between two candidates whose process is not recorded


class Entry(NamedTuple):
    """What a restore needs of a :class:`Trashed`. ``born_ns``: the file existed by then."""

    path: bytes
    ino: int
    deleted_ns: int
    parent: int
    removed_above: tuple[int, ...]
    is_dir: bool
    born_ns: int
    removal: Removal | None
    kind: TrashKind

    @classmethod
    def of(cls, item: Trashed) -> Entry:
        inode, place = item.inode, (item.parent, item.removed_above)
        born_ns = min(inode.btime_ns, inode.mtime_ns)  # the first may be that of a later commit
        return cls(item.path, inode.ino, item.deleted_ns, *place, inode.is_dir, born_ns, item.removal, item.kind)

    @property
    def record(self) -> Removal:
        """The process is 0 if it is unknown, or if the file was replaced."""
        return self.removal or Removal(0, b"", is_command=False, at_ns=self.deleted_ns, listed_ns=0)


class Asked(NamedTuple):
    """The options of a restore. ``removals``: each is the id of a process, or the name of a program."""

    removals: frozenset[str] = frozenset()
    takes_all: bool = False


class Candidate(NamedTuple):
    """A removal that the user can choose, by adding ``options``. ``paths``: its outermost ones, the newest first."""

    options: str
    last_ns: int
    program: str
    entries: int
    paths: tuple[bytes, ...]


def id_of(removal: Removal | None) -> str | None:
    return f"{removal.process:08x}" if removal is not None and removal.process else None


def choose(entries: Sequence[Entry], path: bytes, asked: Asked, *, has_since: bool) -> list[Entry] | None:
    """One entry for each path to restore, or None if the user has to choose. ``entries`` are those at ``path`` and
    below it, the oldest first."""
    if asked.removals:
        entries = [one for one in entries if {id_of(one.removal), os.fsdecode(one.record.program)} & asked.removals]
    if asked.takes_all or not entries:
        return newest(entries)
    if asked.removals:
        return newest(one for own in _by_process(entries) for one in _last_of(own))
    last = next((one for one in reversed(entries) if one.removal != REPLACEMENT or one.path == path), None)
    if last is not None and last.path == path and (len(entries) == 1 or not last.is_dir):
        return [last]
    if last is None or not last.record.process:
        return None
    chosen = _last_of([one for one in entries if one.record.process == last.record.process])
    taken = {(one.deleted_ns, one.ino) for one in chosen}
    rest = [one for one in entries if (one.deleted_ns, one.ino) not in taken and one.removal != REPLACEMENT]
    rest = [one for one in rest if one.kind is not TrashKind.RESTORED]
    if rest and has_since and not any(one.path == path or one.removed_above for one in chosen[-1:]):
        return None  # the time may be meant to cover several removals from a directory that exists
    return chosen if _is_certain(chosen, rest, path) else None


def newest(entries: Iterable[Entry]) -> list[Entry]:
    """The newest entry of each path, the oldest first. What was in an earlier directory of the same path is left out
    with it."""
    inos, chosen = dict[bytes, int](), dict[bytes, Entry]()
    for one in sorted(entries, key=lambda one: one.deleted_ns)[::-1]:
        chain = {at: ino for at, _, ino in way_to(one)}
        if all(inos.get(at, ino) == ino for at, ino in chain.items()):
            inos.update(chain)
            chosen.setdefault(one.path, one)
    return list(chosen.values())[::-1]


def way_to(entry: Entry) -> Iterator[tuple[bytes, int, int]]:
    """The entry, and the removed directories above it: the path, the removed parent (0: it exists) and the inode."""
    path = entry.path
    for parent, ino in reversed(list(pairwise((0, *entry.removed_above, entry.ino)))):
        yield path, parent, ino
        path = path.rpartition(b"/")[0]


def _by_process(entries: Iterable[Entry]) -> list[list[Entry]]:
    found = defaultdict[int, list[Entry]](list)
    for one in entries:
        if one.record.process:
            found[one.record.process].append(one)
    return list(found.values())


def _last_listings(own: Iterable[Entry]) -> dict[int, int]:
    """When the process last listed each directory before it removed a name there; 0: never."""
    listed = defaultdict[int, int](int)
    for one in own:
        listed[one.parent] = max(listed[one.parent], one.record.listed_ns)
    return listed


def _last_of(own: Sequence[Entry]) -> list[Entry]:
    """What the last removal by one process took."""
    if own[-1].record.is_command:
        return newest(own)
    listed = _last_listings(own)
    earlier = {one.ino for one in own if one.is_dir and one.record.at_ns < listed[one.parent]}
    return newest(
        one for one in own if one.record.at_ns >= listed[one.parent] and earlier.isdisjoint(one.removed_above)
    )


def _is_certain(chosen: Sequence[Entry], rest: Sequence[Entry], path: bytes) -> bool:
    """Whether ``chosen``, which one process has removed last, is a whole removal, and no program's routine work."""
    waiting = [one for one in chosen if one.kind is not TrashKind.RESTORED]
    if rest and (not waiting or (len(waiting) == len(chosen) and all(one.is_dir for one in chosen))):
        return False  # it is back already, or another process may have emptied the directories
    tree = {one.ino for one in chosen if one.is_dir}.union(*{one.removed_above for one in chosen})
    inner = [one for one in chosen if one.parent in tree and one.path != path]
    record = chosen[-1].record
    if not record.is_command:
        tops, listed = [one for one in chosen if one.parent not in tree or one.path == path], _last_listings(inner)
        if len(tops) > 1 or not all(one.is_dir for one in tops):
            return False  # single names, such as journals and locks
        if any(one.born_ns >= listed[one.parent] or not listed[one.parent] for one in inner):
            return False  # no listing has shown it this name
    began_ns = min([one.record.listed_ns or one.record.at_ns for one in inner], default=record.at_ns)
    youngest_ns = max(one.born_ns for one in chosen)

    def may_belong(other: Entry) -> bool:
        """It went meanwhile, or by an earlier attempt on the same directory, to which nothing was added since."""
        its = other.record
        is_attempt = its.listed_ns > other.born_ns and (its.is_command or its.process == record.process)
        return its.at_ns >= began_ns or (is_attempt and its.at_ns >= youngest_ns)

    return not any(may_belong(one) for one in rest if one.parent in tree and one.path != path)


def candidates(entries: Sequence[Entry]) -> list[Candidate]:
    """The last removals among these entries, the newest first."""
    entries = [one for one in entries if one.kind is not TrashKind.RESTORED]
    processes = sorted(_by_process(entries), key=lambda own: own[-1].deleted_ns)
    found = []
    for own in processes[-_CANDIDATES_MAX:]:
        options, last, everything = f"--removal {id_of(own[0].removal)}", _last_of(own), newest(own)
        found += [_candidate(options, last)] + [_candidate(f"{options} --all", everything)] * (last != everything)
    runs = Counter(own[0].record.program for own in processes if own[0].record.is_command)
    for program in (program for program, count in runs.items() if count > 1):
        own = [one for one in entries if one.record.program == program]
        found.append(_candidate(f"--removal {os.fsdecode(program)}", newest(own)))
    for burst in _bursts([one for one in entries if one.removal is None])[-_CANDIDATES_MAX:]:
        since, until = (readable.exact_date(one.deleted_ns, "T") for one in (burst[0], burst[-1]))
        found.append(_candidate(f"--all --since {since} --until {until}", newest(burst)))
    return sorted(found, key=lambda one: -one.last_ns)[:_CANDIDATES_MAX]


def _bursts(entries: Sequence[Entry]) -> list[list[Entry]]:
    bursts: list[list[Entry]] = []
    for one in entries:
        if not bursts or one.deleted_ns - bursts[-1][-1].deleted_ns > _GAP_NS:
            bursts.append([])
        bursts[-1].append(one)
    return bursts


def _candidate(options: str, chosen: Sequence[Entry]) -> Candidate:
    directories = {one.ino for one in chosen if one.is_dir}
    paths = [one.path for one in reversed(chosen) if one.parent not in directories]
    return Candidate(options, chosen[-1].deleted_ns, os.fsdecode(chosen[-1].record.program), len(chosen), (*paths[:3],))
