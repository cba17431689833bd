"""The metrics of a chunkserver's targets, by their paths. All come from memory: a disk that hangs delays none."""

from collections.abc import Iterator
from typing import Final

from shoalfs.base.metrics.families import Family, counter, gauge, histogram
from shoalfs.base.metrics.timings import Timing
from shoalfs.chunkserver.target.target_manager import TargetSet
from shoalfs.transport.rpc.service import Service

_SHOWN_CALLS: Final = ("read", "write", "fdatasync")  # each takes 15 series for each target


def disk_timings(service: Service, targets: TargetSet) -> list[Timing]:
    """The timings of the reads, writes and syncs of all targets."""
    service.collect()
    timings = [target.watch.timings for target in targets.living.values()]
    return [of[call] for of in timings for call in _SHOWN_CALLS if call in of]


def of_targets(targets: TargetSet) -> Iterator[Family]:
    living = [(target.path, target) for target in targets.living.values()]
    failed = dict.fromkeys(targets.dead, True) | {path: bool(target.failed) for path, target in living}
    yield gauge("disk_failed", "1 if the target is out of service or cannot be opened.", failed, "path")
    # Copies, because the threads of a target add keys meanwhile.
    timings = {path: dict(target.watch.timings) for path, target in living}
    calls = {(path, call): of[call] for path, of in timings.items() for call in _SHOWN_CALLS if call in of}
    yield histogram("disk_call_seconds", "Duration of calls to the disk.", calls, "path", "call")
    errors = {path: sum(timing.errors for timing in of.values()) for path, of in timings.items()}
    yield counter("disk_errors", "Calls that failed by a fault of the disk.", errors, "path")
    events = {
        (path, event): count
        for path, target in living
        for event, count in {"chunks_corrupt": 0, **target.counters}.items()
    }
    yield counter("disk_events", "The counters of `shoal node counters`.", events, "path", "event")
    oldest = {path: target.watch.longest_s for path, target in living}
    yield gauge("disk_oldest_call_seconds", "Age of the oldest call that has not returned.", oldest, "path")
    queued = {path: target.queued_bytes for path, target in living}
    yield gauge("disk_queued_bytes", "Chunks that wait to be stored.", queued, "path")
