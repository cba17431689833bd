"""What a leader knows of a follower, and how entries from a leader fit a follower's log.

In pysyncobj's own bookkeeping a late answer can move these numbers back or, from an older leadership, forward. Here an
answer counts only for its own term, the match index never decreases, and a refusal counts only if it answers a message
that was sent after the last refusal that counted.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import msgspec

from shoalfs.base.limits import (
    APPEND_BYTES_MAX,
    APPEND_ENTRIES_MAX,
    APPEND_IN_FLIGHT_BYTES_MAX,
    LOG_BEHIND_BYTES_MAX,
)
from shoalfs.mds.raft.journal import Entry
from shoalfs.mds.raft.messages import SendNumber

LOG_BEHIND_ENTRIES_MAX: Final = 50_000  # likewise; at most 5 s of small entries
APPEND_IN_FLIGHT_MAX: Final = 64  # messages with entries that are under way to one follower

_REMEMBERED_MAX: Final = 4 * APPEND_IN_FLIGHT_MAX  # heartbeats to a member that does not respond are forgotten beyond


class _Sent(msgspec.Struct, frozen=True, gc=False):
    time: float
    size_bytes: int
    last_index: int  # 0: a heartbeat


@dataclass(slots=True)
class Follower:
    """What a leader knows of one follower in one leadership. Invariant: match_index < next_index."""

    next_index: int  # the next entry to send
    match_index: int = 0  # up to here, the follower has the same entries on its disk
    agreed_at: float = float("-inf")  # when the latest message that it has answered was sent
    answered_at: float = float("-inf")  # when its latest answer arrived
    log_id: bytes = b""  # as its latest answer said
    refusals_ignored: int = 0
    _sequence: int = 0
    _reset_at: int = 0  # refusals of messages up to this one are outdated
    _sent: dict[int, _Sent] = field(default_factory=dict)
    _in_flight_bytes: int = 0

    @property
    def has_room(self) -> bool:
        return len(self._sent) < APPEND_IN_FLIGHT_MAX and self._in_flight_bytes < APPEND_IN_FLIGHT_BYTES_MAX

    def sent(self, now: float, entries: Sequence[Entry]) -> SendNumber:
        """Record a message with these ``entries``, and return its number."""
        self._sequence += 1
        size_bytes = sum([len(command) for command, _, _ in entries])
        self._sent[self._sequence] = _Sent(now, size_bytes, entries[-1][1] if entries else 0)
        self._in_flight_bytes += size_bytes
        if entries:
            self.next_index = entries[-1][1] + 1
        if len(self._sent) > _REMEMBERED_MAX:
            self._forget(next(iter(self._sent)))
        return SendNumber(self._sequence)

    def agreed(self, sequence: SendNumber, index: int, now: float) -> None:
        """The follower has everything up to ``index`` on disk."""
        self._answered(sequence, now, index)
        self.match_index = max(self.match_index, index)
        self.next_index = max(self.next_index, self.match_index + 1)

    def refused(self, sequence: SendNumber, index: int, now: float) -> None:
        """The follower's log does not match; it requests entries from ``index`` on."""
        self._answered(sequence, now)
        if sequence <= self._reset_at or index <= self.match_index:
            self.refusals_ignored += 1
            return
        self._reset_at = self._sequence
        self.next_index = max(self.match_index + 1, min(index, self.next_index))
        self._sent.clear()
        self._in_flight_bytes = 0

    def _answered(self, sequence: SendNumber, now: float, durable_index: float = float("inf")) -> None:
        self.answered_at = now
        sent = self._sent.get(sequence)
        if sent is None:
            return
        self.agreed_at = max(self.agreed_at, sent.time)
        # Connections keep the order, so earlier messages without an answer were lost, or still wait for the disk.
        for older in [n for n, one in self._sent.items() if n <= sequence and one.last_index <= durable_index]:
            self._forget(older)

    def _forget(self, sequence: int) -> None:
        self._in_flight_bytes -= self._sent.pop(sequence).size_bytes


def fitting(entries: Sequence[Entry]) -> list[Entry]:
    """As many of the entries as one message may carry, at least one if there is one."""
    size_bytes = 0
    for count, (command, _, _) in enumerate(entries[:APPEND_ENTRIES_MAX]):
        size_bytes += len(command)
        if size_bytes > APPEND_BYTES_MAX:
            return list(entries[:count])
    return list(entries[:APPEND_ENTRIES_MAX])


def kept_for_others(entries: Sequence[Entry]) -> int:
    """How many of the last entries are kept, at most, for members that are behind."""
    size_bytes = 0
    for count, (command, _, _) in enumerate(reversed(entries)):
        size_bytes += len(command)
        if count >= LOG_BEHIND_ENTRIES_MAX or size_bytes > LOG_BEHIND_BYTES_MAX:
            return count
    return len(entries)


class LogView(Protocol):
    """What `fit` needs of a log. Entries up to the base are committed, and not in the log any more."""

    @property
    def base_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    def term_at(self, index: int) -> int | None: ...


class Fit(msgspec.Struct, frozen=True):
    """How a leader's entries fit a follower's log.

    If ``matches``, cut the log off after ``keep`` and append ``new``: then it equals the leader's up to ``index``.
    Entries that match already are never cut off (pysyncobj would do that). Otherwise the leader should try again from
    ``index``.
    """

    matches: bool
    index: int
    keep: int
    new: list[Entry]


def fit(log: LogView, settled: int, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> Fit:
    """Decide whether a leader's entries fit a follower's log, and which of them it has to append.

    Entries up to ``settled`` are committed here, and so the same on all nodes.

    A leader that contradicts one of them ends this node, because going on would spread the damage.
    """
    last = log.last_index
    if prev_index > last:
        return Fit(False, last + 1, last, [])
    if prev_index >= log.base_index and log.term_at(prev_index) != prev_term:
        assert prev_index > settled, f"a leader denies entry {prev_index}, committed to {settled}"
        return Fit(False, _first_of_its_term(log, settled, prev_index), last, [])
    verified = prev_index + len(entries)
    for nth, (_, index, term) in enumerate(entries):
        if index <= log.base_index or (index <= last and log.term_at(index) == term):
            continue
        assert index > settled, f"a leader voids entry {index}, committed to {settled}"
        return Fit(True, verified, index - 1, list(entries[nth:]))
    return Fit(True, verified, last, [])


def contradicts(log: LogView, settled: int, prev_index: int, terms: Sequence[int]) -> bool:
    """Whether entries of these terms, the first of them at ``prev_index``, contradict what is committed here up to
    ``settled``. Within one history they never do."""
    known = ((log.term_at(index), term) for index, term in enumerate(terms, prev_index) if index <= settled)
    return any(here is not None and here != term for here, term in known)


def _first_of_its_term(log: LogView, settled: int, index: int) -> int:
    """The first index behind ``settled`` in the term of ``index``: all entries of that term are probably wrong."""
    term = log.term_at(index)
    while index - 1 > settled and log.term_at(index - 1) == term:
        index -= 1
    return index
