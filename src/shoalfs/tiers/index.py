"""Index: the files that policies are about, in the order in which they fall due, in SQLite.

It mirrors the trees below directories with a policy or a pin. Each directory is listed once, and the leader's change
feed keeps it current (`tiers/follower.py`). So choosing files costs as much as has changed and is due.

It is a cache. Only two things are lost with it: how often cold files were read, and when files came back.
"""

import sqlite3
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from shoalfs.mds.messages import Changes, ChunkedFile, FeedCursor, NameAt
from shoalfs.tiers.policy import Policy

HOME: Final = ""
"""As the place of a file: its own pool."""

_PINNED: Final = 0  # as the rule of a directory; other rules are the directories of policies
_DEPTH_MAX: Final = 2_048
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS state (name TEXT PRIMARY KEY, value BLOB);
-- cookie: where its listing continues; NULL: it is complete
CREATE TABLE IF NOT EXISTS directories (ino INTEGER PRIMARY KEY, rule INTEGER, cookie INTEGER);
CREATE INDEX IF NOT EXISTS unlisted ON directories (ino) WHERE cookie IS NOT NULL;
CREATE TABLE IF NOT EXISTS names (
    parent INTEGER, cookie INTEGER, name BLOB, ino INTEGER, is_dir INTEGER, PRIMARY KEY (parent, cookie)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS names_of_inodes ON names (ino);
-- out_by, back_by: the policy that will move it out when it is old enough, or wants it back now
CREATE TABLE IF NOT EXISTS files (ino INTEGER PRIMARY KEY, known BLOB, used_s REAL, out_by INTEGER, back_by INTEGER);
CREATE INDEX IF NOT EXISTS going ON files (out_by, used_s) WHERE out_by IS NOT NULL;
CREATE INDEX IF NOT EXISTS coming ON files (back_by, used_s) WHERE back_by IS NOT NULL;
"""


class Rules(msgspec.Struct, frozen=True):
    """All policies and pins, by inode."""

    policies: dict[int, Policy] = {}
    pins: frozenset[int] = frozenset()


class Candidate(NamedTuple):
    used_s: float
    file: ChunkedFile


class _IndexedFile(msgspec.Struct, array_like=True):
    """What the index knows of one file.

    ``place``: the pool in which all its chunks were found, or HOME; None: not known. ``reads``: since it was moved.
    ``back_s``: when it last came back, which counts as a use.
    """

    file: ChunkedFile
    place: str | None = None
    reads: int = 0
    back_s: float | None = None

    def learn(self, file: ChunkedFile, now_s: float) -> None:
        """A move changes the version of a file and nothing else. What is written goes to the file's own pool."""
        before, self.file = self.file, file
        is_written = file.data_version != before.data_version
        if file.version == before.version or (is_written and self.place == HOME):
            return
        if self.place and not is_written and file.ctime_ns == before.ctime_ns:
            self.back_s = now_s
        self.place = None


_encode: Final = msgspec.msgpack.encode
_decode_known: Final = msgspec.msgpack.Decoder(_IndexedFile).decode


class Index:
    """The files that policies are about, in the order in which they fall due.

    For one thread at a time. Each method is one transaction, and raises sqlite3.Error. ``now_s``: seconds since the
    epoch.
    """

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._run = database.execute
        database.executescript(_SCHEMA)
        state = dict(self._run("SELECT name, value FROM state"))
        self.cursor = msgspec.msgpack.decode(state["cursor"], type=FeedCursor) if "cursor" in state else FeedCursor()
        self.rules = msgspec.msgpack.decode(state["rules"], type=Rules) if "rules" in state else Rules()

    # --- keeping it current ------------------------------------------------------------------------------------------

    def set_rules(self, rules: Rules, now_s: float) -> None:
        """Adopt new policies and pins. Only directories whose policy has changed are listed again."""
        before, self.rules = self.rules, rules
        both = before.policies | rules.policies
        changed = {ino for ino in both if before.policies.get(ino) != rules.policies.get(ino)}
        try:
            with self._database:
                self._run("REPLACE INTO state VALUES ('rules', ?)", (_encode(rules),))
                for ino in changed:
                    self._run("UPDATE directories SET cookie = 0 WHERE rule = ?", (ino,))
                self._judge_directories(changed | (before.pins ^ rules.pins), now_s)
                self._judge_files(before.pins ^ rules.pins, now_s)
        except sqlite3.Error:
            self.rules = before
            raise

    def apply(self, changes: Changes, now_s: float) -> None:
        """Take in the page of the change feed that follows ``cursor``."""
        with self._database:
            if changes.has_gap:
                self._reset(now_s)
            self._put_names([name for name in changes.names if self._rule(name.parent) is not None], now_s)
            self._learn(changes.files, now_s)
            if any(policy.promote for policy in self.rules.policies.values()):
                for ino, reads in Counter(changes.reads).items():
                    known = self._known(ino)
                    if known is not None and known.place != HOME:
                        known.reads += reads
                        self._judge(known, now_s)
            self._run("REPLACE INTO state VALUES ('cursor', ?)", (_encode(changes.cursor),))
        self.cursor = changes.cursor

    def unlisted(self) -> tuple[int, int] | None:
        """A directory that must be listed, and the cookie to continue with. Choose no files while there is one."""
        found = self._run("SELECT ino, cookie FROM directories WHERE cookie IS NOT NULL LIMIT 1").fetchone()
        return None if found is None else (found[0], found[1])

    def listed(self, directory: int, names: Sequence[NameAt], cookie: int | None, now_s: float) -> None:
        """Take in a page of a listing, which continues after ``cookie``; None: it is the last."""
        with self._database:
            self._run("UPDATE directories SET cookie = ? WHERE ino = ?", (cookie, directory))
            self._put_names(names, now_s)

    def moved(self, inos: Iterable[int], place: str, now_s: float) -> None:
        """A policy has moved bytes of these files to ``place``."""
        with self._database:
            for known in filter(None, map(self._known, inos)):
                known.reads, known.back_s = 0, now_s if place == HOME else None
                known.place = None
                self._judge(known, now_s)

    def found_in(self, files: Iterable[ChunkedFile], place: str, now_s: float) -> None:
        """All chunks of these versions of files are in ``place``: they are no candidates for it until they change."""
        with self._database:
            for file in files:
                known = self._known(file.ino)
                if known is not None and known.file.version == file.version:
                    known.place, known.reads = place, 0 if place == HOME else known.reads
                    self._judge(known, now_s)

    # --- choosing ----------------------------------------------------------------------------------------------------

    def due(self, policy: Policy, place: str, now_s: float, after: Candidate | None, count: int) -> list[Candidate]:
        """The next files that the policy wants in ``place`` and that may be elsewhere, the longest unused first."""
        condition, values = _due(policy, place, now_s)
        used_s, ino = (-float("inf"), 0) if after is None else (after.used_s, after.file.ino)
        rows: list[tuple[float, bytes]] = []
        # As one comparison of pairs, SQLite would go through all files of the same age for each page.
        for beyond, bounds in (("used_s = ? AND ino > ?", (used_s, ino)), ("used_s > ?", (used_s,))):
            query = f"SELECT used_s, known FROM files WHERE {beyond} AND {condition} ORDER BY used_s, ino LIMIT ?"  # noqa: S608 - of constants
            rows += self._run(query, (*bounds, *values, count - len(rows)))
        return [Candidate(at_s, _decode_known(known).file) for at_s, known in rows]

    def not_due(self, inos: Collection[int], policy: Policy, place: str, now_s: float) -> set[int]:
        """Return those of the files that :meth:`due` would not return any more."""
        condition, values = _due(policy, place, now_s)
        query = f"SELECT 1 FROM files WHERE ino = ? AND {condition}"  # noqa: S608 - of constants
        return {ino for ino in inos if self._run(query, (ino, *values)).fetchone() is None}

    def files(self, inos: Iterable[int]) -> list[ChunkedFile]:
        """Return those of the files that are known."""
        return [known.file for known in filter(None, map(self._known, inos))]

    def paths(self, inos: Iterable[int]) -> dict[int, bytes]:
        """A path of each file, for people: it begins as the policy's directory was called when the policy was set."""
        return {ino: self._path(ino) for ino in inos}

    # --- within a transaction ----------------------------------------------------------------------------------------

    def _path(self, ino: int) -> bytes:
        names: list[bytes] = []
        while ino not in self.rules.policies:
            found = self._run("SELECT parent, name FROM names WHERE ino = ?", (ino,)).fetchone()
            if found is None or len(names) > _DEPTH_MAX:
                return b"/".join([b"inode %d" % ino, *names])
            ino, names = found[0], [found[1], *names]
        return b"/".join([self.rules.policies[ino].path.rstrip("/").encode(), *names])

    def _reset(self, now_s: float) -> None:
        """What is known of files stays, for those that the listings find again; the others go the next time."""
        self._run("DELETE FROM files WHERE ino NOT IN (SELECT ino FROM names)")
        self._run("UPDATE files SET out_by = NULL, back_by = NULL WHERE out_by IS NOT NULL OR back_by IS NOT NULL")
        self._run("DELETE FROM names")
        self._run("DELETE FROM directories")
        self._judge_directories({*self.rules.policies, *self.rules.pins}, now_s)

    def _put_names(self, names: Sequence[NameAt], now_s: float) -> None:
        """All names first, so that what was renamed keeps what is known of it."""
        replaced: list[tuple[int, bool]] = []
        for name in names:
            at = name.parent, name.cookie
            replaced += self._run("SELECT ino, is_dir FROM names WHERE parent = ? AND cookie = ?", at)
            if name.ino:
                self._run("REPLACE INTO names VALUES (?, ?, ?, ?, ?)", (*at, name.name, name.ino, name.is_dir))
            else:
                self._run("DELETE FROM names WHERE parent = ? AND cookie = ?", at)
        directories = {ino for ino, is_dir in replaced if is_dir} | {name.ino for name in names if name.is_dir}
        self._judge_directories(directories, now_s)
        self._learn([name.file for name in names if name.file is not None], now_s)
        self._judge_files({ino for ino, is_dir in replaced if not is_dir} - {name.ino for name in names}, now_s)

    def _judge_directories(self, inos: Iterable[int], now_s: float) -> None:
        """Give each its rule: a pin at or above it, or else the nearest policy. The listing passes a new rule on to
        what is in it. A directory without a rule is forgotten."""
        left = list(inos)
        while left:
            ino = left.pop()
            rule = min((above for _, above in self._names(ino)), default=None)
            if ino in self.rules.pins:
                rule = _PINNED
            elif ino in self.rules.policies and rule != _PINNED:
                rule = ino
            if rule == self._rule(ino):
                continue
            if rule is not None:
                self._run("REPLACE INTO directories VALUES (?, ?, 0)", (ino, rule))
                continue
            self._run("DELETE FROM directories WHERE ino = ?", (ino,))
            for child, is_dir in self._run("SELECT ino, is_dir FROM names WHERE parent = ?", (ino,)):
                if is_dir:
                    left.append(child)
                else:
                    self._judge_files((child,), now_s)
            self._run("DELETE FROM names WHERE parent = ?", (ino,))

    def _learn(self, files: Iterable[ChunkedFile], now_s: float) -> None:
        for file in files:
            known = self._known(file.ino) or _IndexedFile(file)
            known.learn(file, now_s)
            self._judge(known, now_s)

    def _judge_files(self, inos: Iterable[int], now_s: float) -> None:
        for known in filter(None, map(self._known, inos)):
            self._judge(known, now_s)

    def _judge(self, known: _IndexedFile, now_s: float) -> None:
        """Store a file with what is to become of it."""
        file = known.file
        names = self._names(file.ino)
        if not names:
            self._run("DELETE FROM files WHERE ino = ?", (file.ino,))
            return
        used_s = out_by = back_by = None
        if (policy := self._policy(file, names)) is not None:
            used_s = policy.last_use_s(file.atime_ns / 1e9, file.mtime_ns / 1e9)
            if known.place != HOME and policy.brings_back(known.reads, now_s - used_s):
                back_by = policy.ino
            elif known.place != policy.pool:
                out_by = policy.ino
            used_s = max(used_s, known.back_s or used_s)
        self._run("REPLACE INTO files VALUES (?, ?, ?, ?, ?)", (file.ino, _encode(known), used_s, out_by, back_by))

    def _policy(self, file: ChunkedFile, names: Sequence[tuple[bytes, int]]) -> Policy | None:
        """Return the policy that applies to a file, if any.

        Of a file with several names, any pin counts, and the policy that waits longest.
        """
        if file.ino in self.rules.pins or any(rule == _PINNED for _, rule in names):
            return None
        policies = ((name, self.rules.policies.get(rule)) for name, rule in names)
        wanting = (policy for name, policy in policies if policy is not None and policy.wants(name, file.size_bytes))
        return max(wanting, key=lambda policy: (policy.after_s, policy.ino), default=None)

    def _names(self, ino: int) -> list[tuple[bytes, int]]:
        """Return a file's names, each with the rule of its directory."""
        query = "SELECT name, rule FROM names JOIN directories ON directories.ino = parent WHERE names.ino = ?"
        return self._run(query, (ino,)).fetchall()

    def _rule(self, directory: int) -> int | None:
        found = self._run("SELECT rule FROM directories WHERE ino = ?", (directory,)).fetchone()
        return None if found is None else int(found[0])

    def _known(self, ino: int) -> _IndexedFile | None:
        found = self._run("SELECT known FROM files WHERE ino = ?", (ino,)).fetchone()
        return None if found is None else _decode_known(found[0])


def _due(policy: Policy, place: str, now_s: float) -> tuple[str, tuple[float, ...]]:
    """The condition for a row of ``files``, and its values."""
    if place == HOME:
        return "back_by = ?", (policy.ino,)
    return "out_by = ? AND used_s <= ?", (policy.ino, now_s - policy.after_s)
