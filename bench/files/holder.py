"""A mount that outlives its process, and its ceiling for memory, on a cluster that this makes and removes. Needs root.

    python -m bench holder pause [--kills N]
    python -m bench holder price
    python -m bench holder memory [--names N] [--ceiling MIB] [--options OPTIONS]

pause: the longest call of a writer and a loader while the server is killed, and in a handover.
price: the same work on a mount without a holder and on one with it.
memory: 64 readers, a walk and a writer; the mount is in a cgroup of the ceiling's size.
"""

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

from harness.cluster import Cluster
from harness.faults.held import Held, kill_during_work
from harness.machine.cgroup import limited
from harness.workloads import pressure

MIB = 1 << 20
_FILES = 400


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("pause", "price", "memory"))
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--names", type=int, default=1_000_000)
    parser.add_argument("--ceiling", type=int, default=512, help="MiB")
    parser.add_argument("--options", help="of the mount, instead of holder,memory=CEILING")
    arguments = parser.parse_args()
    with Cluster() as cluster:
        cluster.up()
        {"pause": _pause, "price": _price, "memory": _memory}[arguments.what](cluster, arguments)
        cluster.down()


def _longest_request_s(point: Path, during: Callable[[], object]) -> float:
    """Of statfs(2), which the kernel never answers itself."""
    longest_s = 0.0
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(during)
        while not running.done():
            began = time.monotonic()
            os.statvfs(point)
            longest_s = max(longest_s, time.monotonic() - began)
            time.sleep(0.005)
    running.result()
    return longest_s


def _pause(cluster: Cluster, arguments: argparse.Namespace) -> None:
    with Held(cluster) as held, tempfile.TemporaryDirectory() as scratch:
        print(f"a kill, idle: {_longest_request_s(held.point, held.kill):.3f} s")
        handover = ("handover", held.point, "--state", cluster.state)
        print(f"a handover, idle: {_longest_request_s(held.point, lambda: cluster.run(*handover)):.3f} s")
        loader = "torch" if find_spec("torch") else "loader"
        told = kill_during_work(held, held.point, Path(scratch), arguments.kills, loader=loader)
        print(f"{arguments.kills} kills during {told['clone']['rounds']} clones, longest call:")
        for name in ("writer", loader):
            print(f"  {name}: {told[name]['longest_s']:.3f} s")


def _processor_s(pid: int) -> float:
    return sum(int(task.read_text().split()[0]) for task in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def _price(cluster: Cluster, _: argparse.Namespace) -> None:
    print("calls per second, and microseconds of the serving process for each: without a holder, with one")
    plain = cluster.mount("plain", "names=durable")
    with Held(cluster) as held:
        places = {plain / "a": cluster._mounts["plain"].pid, held.point / "b": held.status.server}
        for place in places:
            place.mkdir()
        for what, count, work in _WORK:
            line = f"{what:22}"
            for place, pid in places.items():
                began, used_s = time.monotonic(), _processor_s(pid)
                work(place, count)
                line += f"{count / (time.monotonic() - began):10,.0f}{(_processor_s(pid) - used_s) / count * 1e6:8,.0f}"
            print(line, flush=True)
    cluster.umount("plain")


def _writes(name: str, size_bytes: int, mode: str = "wb") -> Callable[[Path, int], None]:
    def work(place: Path, count: int) -> None:
        data = os.urandom(size_bytes)
        with open(place / name, mode, buffering=0) as file:
            for _ in range(count):
                file.write(data)

    return work


def _read_large(place: Path, count: int) -> None:
    with open(place / "large", "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for _ in range(count):
            file.read(MIB)


def _create(place: Path, count: int) -> None:
    for number in range(count):
        (place / str(number)).write_bytes(bytes(4_096))


def _read_small(place: Path, count: int) -> None:
    for number in range(count):
        (place / str(number % _FILES)).read_bytes()


_WORK = (
    ("write 1 MiB", 256, _writes("large", MIB)),
    ("read 1 MiB", 256, _read_large),
    ("write 4 KiB", 5_000, _writes("small", 4_096)),
    ("append 100 bytes", 400, _writes("log", 100, "ab")),
    ("create 4 KiB", _FILES, _create),
    ("open and read 4 KiB", 20 * _FILES, _read_small),
)


def _memory(cluster: Cluster, arguments: argparse.Namespace) -> None:
    file_mib, seen = 16, [0]
    pressure.prepare(cluster.point, arguments.names, file_mib)
    with limited(arguments.ceiling * MIB) as group:
        assert group is not None, "no cgroup can be made here"
        options = f"holder,memory={arguments.ceiling}MiB" if arguments.options is None else arguments.options
        point = cluster.mount("limited", options, group.program())
        began = time.monotonic()
        try:
            pressure.press(point, arguments.names, file_mib, lambda: seen.append(group.own_bytes))
        finally:
            print(
                f"-o {options}: {time.monotonic() - began:.0f} s, at most {max(seen) // MIB} MiB, {group.kills} kills"
            )
            cluster.terminate("limited")


if __name__ == "__main__":
    main()
