"""The options of one run of `shoal sync`, and what it has done."""

import os
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Literal

from shoalfs.base.errors import UserError
from shoalfs.transfer import rights
from shoalfs.transfer.entries import SKIPS, Entry
from shoalfs.transfer.selection import Part, Selection

FAILURES_KEPT_MAX: Final = 1_000

_REPLACES_NEWER: Final = "the target's version was newer, and is replaced: --update keeps such files"
_REPLACES_OLDER: Final = "replaced by the source's later version: if it had changed in the target too, merge the two"

Action = Literal["copied", "updated", "unchanged", "deleted"]


def _own_groups() -> frozenset[int]:
    return frozenset((os.getegid(), *os.getgroups()))


@dataclass(frozen=True)
class Options:
    """The options of a sync.

    ``umask``: for directories that the source does not list. ``jobs``: large files, or batches of small ones, that are
    under way at a time. The constructor raises UserError.
    """

    selection: Selection = field(default_factory=Selection)
    deletes: bool = False
    is_dry: bool = False
    verifies: bool = False
    keeps_owners: bool = False
    bytes_per_s: int = 0
    jobs: int = 8
    umask: int = 0o022
    shares: bool = False  # source and target are of one client, and copies share their chunks
    follows: bool = False  # copy what symlinks lead to
    opens: bool = False  # the target may admit users whom the source's own directory shuts out
    groups: frozenset[int] = field(default_factory=_own_groups)  # of the user
    is_root: bool = field(default_factory=lambda: not os.geteuid())  # and so may give any group to a file
    updates: bool = False  # what is newer in the target stays
    part: Part | None = None  # other runs copy the other parts, perhaps at the same time

    def __post_init__(self) -> None:
        if self.deletes and self.updates:
            raise UserError("sync: with --update, --delete would remove files that are new in the target: choose one")
        if self.deletes and self.part is not None:
            remedy = "when all parts have ended, run it once without --part"
            raise UserError(f"sync: --delete cannot know whether another part has failed: {remedy}")

    def note_replacement(self, new: Entry, old: Entry) -> None:
        """Have the report name a file whose copy may replace somebody's work. --update is for targets that are in use,
        and no attribute says whether a file has changed there, so it names all."""
        if not old.problem and (self.updates or old.mtime_ns > new.mtime_ns):
            new.replaces = _REPLACES_OLDER if self.updates else _REPLACES_NEWER

    def restrict(self, entry: Entry) -> None:
        """Drop the attributes that are not copied. Set-id bits would give away the rights of the user who copies."""
        entry.spares_newer = self.updates and not entry.is_dir
        if entry.is_symlink:
            entry.mode, entry.xattrs = stat.S_IFLNK | 0o777, {}
        if not self.keeps_owners or entry.owner is None:
            # The number in an archive may be of another site, so it counts only if the user is in that group.
            if entry.group is None and entry.owner is not None and entry.owner[1] in self.groups:
                entry.group = entry.owner[1]
            entry.owner = None
            if not entry.permissions.depends_on_group:
                entry.group = None
            elif rights.keep_group(entry, None if self.is_root else self.groups):
                entry.warning = rights.OTHER_GROUP
        if entry.owner is None and not entry.is_dir:
            entry.mode &= ~(stat.S_ISUID | stat.S_ISGID)


@dataclass
class Report:
    """Counts what a sync does, and passes it on.

    ``on_entry`` is called with each action, "skipped" or "failed". ``on_bytes`` with each amount that was copied or
    compared, and ``on_files`` with each number of files. ``on_total`` gets the sums of both, once the source is listed.
    """

    on_entry: Callable[[str, Entry], None] = lambda action, entry: None
    on_bytes: Callable[[int], None] = lambda size_bytes: None
    counts: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(
            ("copied", "copied_bytes", "updated", "unchanged", "deleted", "skipped", "failed"), 0
        )
    )
    failures: list[tuple[str, str]] = field(default_factory=list)
    is_over_quota: bool = False  # a quota has caused one of the failures
    on_warning: Callable[[str], None] = lambda text: None
    warnings: list[str] = field(default_factory=list)
    skips: list[tuple[str, str]] = field(default_factory=list)
    on_files: Callable[[int], None] = lambda count: None
    on_total: Callable[[int, int], None] = lambda size_bytes, files: None
    _gathered: dict[str, tuple[bytes, int]] = field(default_factory=dict, init=False)

    def warn(self, text: str) -> None:
        self.warnings.append(text)
        self.on_warning(text)

    def gather(self, warning: str, path: bytes) -> None:
        """All paths with the same warning get one line from :meth:`warn_of_gathered`."""
        first, count = self._gathered.get(warning, (path, 0))
        self._gathered[warning] = min(first, path), count + 1

    def warn_of_gathered(self) -> None:
        for warning, (first, count) in self._gathered.items():
            self.warn(f"{os.fsdecode(first)}{f' and {count - 1} more' if count > 1 else ''}: {warning}")
        self._gathered.clear()

    def note(self, action: Action, entry: Entry) -> None:
        outcome = action if not entry.problem else "skipped" if entry.problem in SKIPS else "failed"
        self.counts[outcome] += 1
        self.is_over_quota |= entry.is_over_quota
        if outcome == "copied" and not entry.link:
            self.counts["copied_bytes"] += entry.size_bytes
        if entry.problem and len(named := self.failures if outcome == "failed" else self.skips) < FAILURES_KEPT_MAX:
            named.append((os.fsdecode(entry.path), entry.problem))
        if entry.replaces and outcome == "copied":
            self.warn(f"{os.fsdecode(entry.path)}: {entry.replaces}")
        if entry.warning:
            self.gather(entry.warning, entry.path)
        self.on_entry(outcome, entry)
