"""Looks for what grows with age: files come and go, logs are seldom synced, a data set is read again and again.

    python -m tests.long_runs soak [--minutes 5] [--every 30]

Needs root. Every so many seconds it has garbage deleted and prints a line: what was done so far, and what is kept for
it. All columns but the first three should be flat after some lines. At the end it takes the mount off.
"""

import argparse
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from pathlib import Path

from harness.cluster import Cluster
from harness.mount_processes import server_of
from shoalfs.host import processes

LOGS, LINES_PER_S = 4, 10
KEPT, DATA_SET, DIRECTORIES = 1_000, 500, 20
SIZES = (100, 3_000, 30_000, 0)
MIB = 1 << 20


class Load:
    """Programs on a mount, until :meth:`end`; each in a thread, at a pace that leaves the machine time."""

    def __init__(self, point: Path) -> None:
        self.done: Counter[str] = Counter()
        self.errors: list[str] = []
        self._ended = threading.Event()
        self._point = point
        for number in range(DIRECTORIES):
            (point / f"d{number}").mkdir()
        (point / "data").mkdir()
        for number in range(DATA_SET):
            (point / "data" / f"{number}").write_bytes(bytes(5_000))
        self.logs = [os.open(point / f"log{number}", os.O_CREAT | os.O_WRONLY | os.O_APPEND) for number in range(LOGS)]
        self._kept: deque[Path] = deque()
        works = (self._append, self._make, self._lock, self._read)
        self._threads = [threading.Thread(target=self._run, args=(work,)) for work in works]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()
        for log in self.logs:
            os.close(log)

    def _run(self, work: Callable[[int], float]) -> None:
        turn = 0
        try:
            while not self._ended.wait(work(turn)):
                turn += 1
        except OSError as error:
            self.errors.append(f"{work.__name__}: {error}")

    def _append(self, turn: int) -> float:
        for log in self.logs:
            os.write(log, b"%08d a line that nobody syncs, of the length that lines of logs have" % turn)
        self.done["lines"] += LOGS
        return 1 / LINES_PER_S

    def _make(self, turn: int) -> float:
        path = self._point / f"d{turn % DIRECTORIES}" / f"f{turn}"
        path.write_bytes(bytes(SIZES[turn % len(SIZES)]))
        self._kept.append(path)
        if len(self._kept) > KEPT:
            self._kept.popleft().unlink()
        self.done["files"] += 1
        return 0.01

    def _lock(self, turn: int) -> float:
        path = self._point / "lock"
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
        path.unlink()
        self.done["files"] += 1
        return 0.01

    def _read(self, turn: int) -> float:
        (self._point / "data" / f"{turn % DATA_SET}").read_bytes()
        return 0.005


def private_mib(pid: int) -> float:
    """Memory of a process that is its own: not the mapped store, which the kernel may drop."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("RssAnon")).split()[1]) / 1024


def segments_mib(state: Path) -> float:
    """What chunks take from the disk, those that were deleted included."""
    return sum(path.stat().st_blocks * 512 for path in state.glob("data/*/segments/*")) / MIB


def synced_ms(log: int) -> float:
    began = time.monotonic()
    os.fsync(log)
    return (time.monotonic() - began) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--every", type=float, default=30.0, help="seconds between two lines")
    arguments = parser.parse_args()
    with Cluster() as cluster:
        cluster.up()
        cluster.run("gc", "brake", 100, "--state", cluster.state)
        records = {record.kind: record.process for record in cluster.records()}
        load = Load(cluster.point)
        row = "{:>8} {:>8} {:>8} {:>8} {:>10} {:>10} {:>10} {:>9}"
        print(row.format("s", "files", "lines", "leases", "mount MiB", "mds MiB", "disks MiB", "fsync ms"), flush=True)

        def look(log: int | None) -> None:
            cluster.run("gc", "now", "--state", cluster.state)
            leases = sum(session["leases"] for session in cluster.status()["sessions"])
            mount, mds = private_mib(server_of(records["mount"].pid)), private_mib(records["mds"].pid)
            values = f"{time.monotonic() - began:.0f}", load.done["files"], load.done["lines"], leases
            fsync = "" if log is None else f"{synced_ms(log):.0f}"
            print(
                row.format(*values, f"{mount:.0f}", f"{mds:.0f}", f"{segments_mib(cluster.state):.0f}", fsync),
                flush=True,
            )

        began = time.monotonic()
        turn = 0
        try:
            while time.monotonic() < began + arguments.minutes * 60 and not load.errors:
                time.sleep(arguments.every)
                turn += 1
                look(load.logs[0] if turn % 2 else None)  # one is synced now and then, the others never
            last = [synced_ms(log) for log in load.logs[1:]]
        finally:
            load.end()
        print(f"first fsync of the other logs: {', '.join(f'{ms:.0f}' for ms in last)} ms")
        time.sleep(arguments.every)
        look(None)
        ended = time.monotonic()
        cluster.run("umount", cluster.point)
        assert processes.wait_end(records["mount"], 120), "the mount does not end"
        print(f"unmounted in {time.monotonic() - ended:.1f} s")
        print("\n".join(load.errors) or "no program had an error")


if __name__ == "__main__":
    main()
