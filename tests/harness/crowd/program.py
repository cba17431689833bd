"""What all programs of a crowd have: their random choices, their last calls, and a line to who breaks the cluster."""

import math
import os
import random
import signal
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile
from multiprocessing.connection import Connection
from operator import eq
from pathlib import Path
from typing import NamedTuple

from sim.broken import Broken

LIFE_S = 3_000  # of a process whose test has died
DEATHS = ("killed server", "killed holder", "lost machine")
"""The faults after which a mount may be dead for a while."""
NOISE = bytes(byte or 1 for byte in random.Random(0).randbytes(1 << 18))


@dataclass(frozen=True)
class Part:
    """What a program is told. ``roots``: the round's directory on each mount. ``mounts``: those that it may use, its
    own first. It asks for ``fault`` so many ``times``, on one of ``victims`` if the fault needs a mount. It does the
    ``share`` of its usual acts."""

    seed: str
    number: int
    roots: tuple[Path, ...]
    mounts: tuple[int, ...]
    fault: str = ""
    times: int = 0
    victims: tuple[int, ...] = ()
    share: float = 1.0

    @property
    def has_takeovers(self) -> bool:
        """A successor does not know all that the kernel has got, so the manual promises less then."""
        return self.fault.startswith("takeover")


class Result(NamedTuple):
    """``verdict``: a broken promise. ``story``: the calls before it, or the traceback of a mistake in the test."""

    counts: Counter
    verdict: str = ""
    story: str = ""


class Program:
    """Draws ``acts`` of its methods by ``odds``. Its choices follow from its seed alone, whatever the others do.

    It asks for a fault itself, between two of its calls. So a fault meets what has just returned, also on a slow
    machine, and meets the other programs wherever they are.
    """

    acts: int
    odds: tuple[tuple[str, float], ...]

    def __init__(self, part: Part) -> None:
        self.part, self.mount = part, part.mounts[0]
        self.chance = random.Random(f"{part.seed} {part.number}")
        self.counts = Counter()
        self._story = deque(maxlen=60)
        self.acts = math.ceil(self.acts * part.share)
        middle = range(self.acts // 5, self.acts * 4 // 5)
        self._faults = sorted(self.chance.sample(middle, min(len(middle), math.ceil(part.times * part.share))))
        self.done = 0

    def main(self, line: Connection) -> None:
        self._line = line
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(LIFE_S)
        try:
            self.begin()
            while self.done < self.acts:
                self.step()
                self.done += 1
            self.end()
            line.send(Result(self.counts))
        except (Broken, OSError) as error:
            last = self._story[-1].partition(" ")[2]
            line.send(Result(self.counts, f"{type(self).__name__}: {last}: {error}", "\n".join(self._story)))
        except Exception:
            line.send(Result(self.counts, story=traceback.format_exc()))

    def begin(self) -> None:
        pass

    def step(self) -> None:
        raise NotImplementedError

    def before_fault(self) -> None:
        pass

    def end(self) -> None:
        pass

    def act(self, odds: tuple[tuple[str, float], ...] = ()) -> None:
        (name,) = self.chance.choices(*zip(*(odds or self.odds), strict=True))
        self.counts[name] += 1
        getattr(self, name)()

    def disturb(self) -> bool:
        """Ask for the round's fault if it is time. Returns whether it has begun."""
        is_due = self._faults and self._faults[0] <= self.done
        if not is_due or (self.part.victims and self.mount not in self.part.victims):
            return False
        del self._faults[0]
        self.before_fault()
        self.note(self.part.fault)
        self._line.send(self.mount)
        self._line.recv()
        return True

    def wait_for_repair(self) -> None:
        self._line.send(None)
        self._line.recv()

    def note(self, *words: object, mount: int | None = None) -> None:
        where = self.mount if mount is None else mount
        self._story.append(f"{time.time() % 60:06.3f} m{where} {' '.join(map(str, words))}")

    def noise(self, size: int) -> bytes:
        """Bytes without a zero."""
        start = self.chance.randrange(len(NOISE) - size)
        return NOISE[start : start + size]

    def fork(self, work: Callable[[], object]) -> int:
        """Start a process that has all our descriptors and mappings. It ends with 1 if ``work`` raises."""
        if pid := os.fork():
            return pid
        try:
            signal.alarm(LIFE_S)
            work()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)


def expect(found: object, wanted: object) -> None:
    if found == wanted:
        return
    if isinstance(found, bytes) and isinstance(wanted, bytes):
        at = sum(1 for _ in takewhile(bool, map(eq, found, wanted, strict=False)))
        sizes = f"of {len(found)} and {len(wanted)} bytes"
        raise Broken(f"wrong bytes from {at} on, {sizes}: {found[at : at + 8]!r} instead of {wanted[at : at + 8]!r}")
    if isinstance(found, set):
        raise Broken(f"wrong names: too many {sorted(found - wanted)}, missing {sorted(wanted - found)}")
    raise Broken(f"found {found} instead of {wanted}")
