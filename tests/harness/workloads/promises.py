"""What programs on several mounts did and saw, and whether the manual allows that. Pure.

The checker knows what a user knows: calls, their times and results, and which mounts were made to lose their sessions.
Such a mount is *lossy*: its calls may fail, and it may lose what no fsync has confirmed. All other writes are *sure*.
"""

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

VALUE_BYTES = 8
UNWRITTEN = bytes(VALUE_BYTES)


@dataclass(eq=False)
class Call:
    """``kind``: "set" or "get" of a register; "add", which has counted to ``value`` under a lock; "append" of the
    record ``value``, or "log", which has read all records; "own", which uses nothing that another mount uses; or any
    other word."""

    mount: int
    kind: str
    place: str
    value: bytes
    began: float
    ended: float = math.inf
    error: str = ""
    is_synced: bool = False


def record(value: bytes, size_bytes: int) -> bytes:
    return value.ljust(size_bytes - 1, b".") + b"\n"


def violations(calls: Sequence[Call], lossy: Collection[int], longest_s: float, own_s: float) -> Iterator[str]:
    """``longest_s``: how long a call may take on a mount that is not lossy; ``own_s``: the same for "own"."""
    places = defaultdict(list)
    for call in calls:
        if call.mount not in lossy and call.error:
            yield f"a call has failed: {call}"
        if call.mount not in lossy and call.ended - call.began > (own_s if call.kind == "own" else longest_s):
            yield f"a call has stalled: {call}"
        places[call.place].append(call)
    for of_place in places.values():
        done = [call for call in of_place if not call.error and call.ended < math.inf]
        sure = [call for call in done if call.is_synced or call.mount not in lossy]
        yield from _of_register(of_place, done, sure)
        yield from _of_log(of_place, done, sure)
        counts = Counter(call.value for call in sure if call.kind == "add")
        yield from (f"a lost update under a lock: {value!r}" for value, count in counts.items() if count > 1)


def _of_register(calls: Sequence[Call], done: Sequence[Call], sure: Sequence[Call]) -> Iterator[str]:
    """No read gets a value that a sure write had replaced. A write that has failed cannot land after that either."""
    writes = {call.value: call for call in calls if call.kind == "set"}
    replacing = sorted((call for call in sure if call.kind == "set"), key=lambda call: call.ended)
    ends = [call.ended for call in replacing]
    latest = list(accumulate(replacing, lambda one, other: max(one, other, key=lambda call: call.began)))
    for read in (call for call in done if call.kind == "get"):
        source = writes.get(read.value)
        if source is None and read.value != UNWRITTEN:
            yield f"a value that was never written: {read}"
        elif count := bisect_left(ends, read.began):
            newer = latest[count - 1]
            if source is None or source.ended < newer.began:
                yield f"a write is lost, or an older one has landed on it: {newer}, then {read}, of {source}"


def _of_log(calls: Sequence[Call], done: Sequence[Call], sure: Sequence[Call]) -> Iterator[str]:
    appended = {call.value for call in calls if call.kind == "append"}
    for read in (call for call in done if call.kind == "log"):
        found = Counter(read.value.splitlines(keepends=True))
        yield from (f"a torn or doubled record: {one[:20]!r}" for one in found if one not in appended or found[one] > 1)
        due = (call for call in sure if call.kind == "append" and call.ended < read.began)
        yield from (f"a lost record: {call.value[:20]!r}" for call in due if call.value not in found)
