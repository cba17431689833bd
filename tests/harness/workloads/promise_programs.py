"""Threads on one mount, for the checker of promises.py. Arguments: ROOT MOUNT BULK_MIB.

They work until standard input ends. Then each call is printed as a line of JSON.
"""

import dataclasses
import fcntl
import json
import os
import random
import sys
import threading
import time
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from harness.workloads.promises import VALUE_BYTES, Call, record

FAR = 100_000  # beyond what fits into an inode
SMALL, LARGE = ("small0", "small1", "small2"), ("large0", "large1")
BULK_AT = 2 * FAR


def prepare(root: Path, mounts: int) -> None:
    root.mkdir()
    for name in (*SMALL, *LARGE, "log", "counter", *(f"own{mount}" for mount in range(mounts))):
        (root / name).write_bytes(bytes(3 * FAR if name in LARGE else 0))


def call_of(line: str) -> Call:
    fields = json.loads(line)
    return Call(**fields | {"value": fields["value"].encode("latin-1")})


class Program:
    """One thread. After an error it opens its files again."""

    def __init__(self, root: Path, mount: int, numbers, seed: int) -> None:
        self.root, self.mount, self.calls = root, mount, []
        self._numbers, self._chance = numbers, random.Random(seed)
        self._files, self._unsynced = {}, {}

    def run(self, step, pause_s: float, ended: threading.Event) -> None:
        while not ended.wait(self._chance.uniform(0, 2 * pause_s)):
            try:
                step(self)
            except OSError:
                self.close()
        self.close()

    @contextmanager
    def _call(self, kind: str, name: str, at: int = 0):
        call = Call(self.mount, kind, f"{name}@{at}", b"%d%07d" % (self.mount, next(self._numbers)), time.monotonic())
        self.calls.append(call)
        try:
            if name not in self._files:
                self._files[name] = os.open(self.root / name, os.O_RDWR | (os.O_APPEND if name == "log" else 0))
            yield call, self._files[name]
        except OSError as error:
            call.error = repr(error)
            raise
        finally:
            call.ended = time.monotonic()
        self._unsynced.setdefault(name, []).append(call)

    def close(self) -> None:
        self._unsynced.clear()
        for name in list(self._files):
            with suppress(OSError), self._call("close", name):
                os.close(self._files.pop(name))
        self._unsynced.clear()

    def sync(self, name: str, kind: str = "fsync") -> None:
        written = self._unsynced.pop(name, [])
        with self._call(kind, name) as (_, file):
            os.fsync(file)
        for call in written:
            call.is_synced = True

    def set(self, name: str, at: int = 0) -> None:
        with self._call("set", name, at) as (call, file):
            os.pwrite(file, call.value, at)

    def get(self, name: str, at: int = 0) -> None:
        with self._call("get", name, at) as (call, file):
            call.value = os.pread(file, VALUE_BYTES, at).ljust(VALUE_BYTES, b"\0")

    def use_registers(self) -> None:
        draw, name = self._chance.random(), self._chance.choice((*SMALL, *LARGE))
        if draw < 0.8:
            (self.set if draw < 0.45 else self.get)(name, FAR * self._chance.randrange(2) if name in LARGE else 0)
        elif draw < 0.9:
            self.sync(name)
        else:
            with self._call("futimens", name) as (_, file):
                os.utime(file)

    def write_in_bulk(self, size_bytes: int) -> None:
        """The register behind it is committed last."""
        with self._call("pwrite", name := self._chance.choice(LARGE)) as (_, file):
            os.pwrite(file, bytes(size_bytes), BULK_AT)
        self.set(name, FAR)

    def append(self) -> None:
        with self._call("append", "log") as (call, file):
            call.value = record(call.value, self._chance.choice((50, 50, 50, 30_000)))
            os.write(file, call.value)
        if self._chance.random() < 0.2:
            self.sync("log")

    def count_under_a_lock(self) -> None:
        with self._call("add", "counter") as (call, file):
            fcntl.flock(file, fcntl.LOCK_EX)
            call.value = b"%08d" % (1 + int(os.pread(file, VALUE_BYTES, 0) or 0))
            os.pwrite(file, call.value, 0)
            os.fsync(file)
            call.is_synced = True
            fcntl.flock(file, fcntl.LOCK_UN)

    def stand_by(self) -> None:
        self.set(name := f"own{self.mount}")
        self.sync(name, "own")

    def read_all(self, calls) -> None:
        """What these calls have written."""
        for place in {call.place for call in calls if call.kind == "set"}:
            name, at = place.split("@")
            self.get(name, int(at))
        with self._call("log", "log") as (call, _):
            call.value = (self.root / "log").read_bytes()
        self.close()


def main(root: Path, mount: int, bulk_mib: int) -> None:
    steps = [(Program.use_registers, 0.4)] * 12 + [(Program.append, 0.3), (Program.count_under_a_lock, 0.5)]
    steps += [(Program.stand_by, 0.3)] + [(lambda one: one.write_in_bulk(bulk_mib << 20), 2.0)] * bool(bulk_mib)
    numbers, ended = count(1), threading.Event()
    programs = [Program(root, mount, numbers, 100 * mount + seed) for seed in range(len(steps))]
    threads = [threading.Thread(target=one.run, args=(*step, ended)) for one, step in zip(programs, steps, strict=True)]
    for thread in threads:
        thread.start()
    print("begun", flush=True)
    sys.stdin.read()
    ended.set()
    for thread in threads:
        thread.join()
    for call in (call for one in programs for call in one.calls):
        print(json.dumps(dataclasses.asdict(call) | {"value": call.value.decode("latin-1")}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
