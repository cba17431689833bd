"""Counts the Python calls of a process's main thread, from its first SIGRTMIN on. See `bench/calls/counts.py`."""

import json
import mmap
import os
import signal
import sys
from collections import defaultdict
from pathlib import Path

BY_TIMERS = {"mds.release", "mds.renew", "mds.heartbeat", "mds.report_replicas", "mds.report_load", "mds.note_reads"}
by_code = defaultdict(int)


def start(path: Path) -> None:
    with open(path, "w+b") as file:
        file.truncate(16)
        totals = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")

    def count(frame, event, argument) -> None:
        code = frame.f_code
        by_code[code.co_filename, code.co_qualname] += 1
        totals[0] += 1
        if code.co_qualname == "Responder.take":
            totals[1] += frame.f_locals["asked"].method.name not in BY_TIMERS

    sys.settrace(count)


def report(*_: object) -> None:
    path = Path(os.environ["CALLS_DIRECTORY"], str(os.getpid()))
    if not path.exists():
        start(path)
    path.with_suffix(".new").write_text(json.dumps(list(by_code.items())))
    by_code.clear()
    path.with_suffix(".new").rename(path.with_suffix(".json"))


signal.signal(signal.SIGRTMIN, report)
