"""The model test: random calls, each made in mounts and in a local directory. Both must give the same results.

`random_calls.py` chooses the calls, and `sides.py` makes them."""

from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from harness.faults.random_calls import Call, Program
from harness.faults.sides import Local, Mounted, Stage
from sim.broken import Broken


def mirrored(roots: list[Path], local: Path, seed: int, stage: Stage | None = None) -> Iterator[bool]:
    """``roots``: one directory in two or more mounts. Yields after each call; True when it has compared all files.
    Raises Broken at the first difference."""
    stage = stage or Stage()
    mounted, known, last = Mounted(roots, stage), Local([local] * len(roots), stage), deque[Call](maxlen=400)
    program = Program(known, stage, len(roots), seed)
    with ExitStack() as stack:
        stack.callback(known.close_all)
        stack.callback(mounted.close_all)
        while True:
            for call in program.round():
                last.append(call)
                if (expected := known.result_of(*call)) != (found := mounted.result_of(*call)):
                    verdict = Broken(f"seed {seed}: {call}: {found}, not {expected}")
                    verdict.add_note("\n".join(["after these calls:", *(" ".join(map(str, one)) for one in last)]))
                    raise verdict
                yield False
            yield True
