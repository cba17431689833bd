"""What it costs that data lies in an object store: reading it there, moving it there and back, and being beside that.

Starts OpenStack Swift on loopback (`./check clients` installs it, and rclone) and a cluster with one disk. --object
names another store: file:///DIR, or s3://BUCKET/PREFIX with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Needs root.

read     A cold file through a mount that has nothing of it, beside the same bytes as one object by obstore and by
         `rclone cat`, in turns; medians. Swift is measured as it is, and with --delay-ms before each answer.
move     Files of 100 KiB and 10 MiB out and back, the start of the command included.
policy   One reader of hot data that no cache of the mount has, while a policy runs and is paused, in turns.
"""

import argparse
import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import mean, median, stdev
from typing import Final, NamedTuple

import obstore
from obstore.store import from_url

from harness.s3.swift_server import BUCKET, KEY, SECRET, Swift

PROGRAM: Final = (sys.executable, "-m", "shoalfs")
KIB, MIB = 1 << 10, 1 << 20
SMALL_BYTES, MEDIUM_BYTES = 100 * KIB, 10 * MIB
PARTS: Final = ("read", "move", "policy")
ROUNDS: Final = 5
LARGE_FILES: Final = 9
FIRST_BYTES: Final = 21  # files whose first byte is read
HOT_MIB: Final = 1024  # four times the mount's cache


class Row(NamedTuple):
    what: str
    value: float
    unit: str


class Store:
    """The object store without shoalfs: one object, ``plain``, beside the target's prefix."""

    def __init__(self, url: str, endpoint: str) -> None:
        self.url, self.endpoint = url, endpoint
        if url.startswith("file:"):
            self.client, self._remote = from_url(url, mkdir=True), url.removeprefix("file://")
            return
        if not url.startswith("s3:") or not {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} <= os.environ.keys():
            sys.exit("bench: --object: expected file:///DIR, or s3:// with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
        self.client = from_url(
            url, config={"endpoint": endpoint} if endpoint else {}, client_options={"allow_http": True}
        )
        where = f"provider=Other,endpoint='{endpoint}'" if endpoint else "provider=AWS"
        self._remote = f":s3,{where}:{url.removeprefix('s3://')}"

    def get(self) -> None:
        for _ in obstore.get(self.client, "plain").stream(min_chunk_size=MIB):
            pass

    def get_first(self) -> None:
        obstore.get_range(self.client, "plain", start=0, length=4096)

    def rclone_cat(self) -> None:
        names = ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN", "REGION")
        environment = {f"RCLONE_S3_{name}": os.environ.get(f"AWS_{name}", "") for name in names}
        command = ["rclone", "--config", os.devnull, "cat", f"{self._remote}/plain"]
        subprocess.run(command, stdout=subprocess.DEVNULL, env=environment | {"PATH": os.environ["PATH"]}, check=True)


class Cluster:
    def __init__(self, root: Path) -> None:
        self.point, self.state = root / "mnt", root / "state"

    def shoal(self, *command: object) -> str:
        words = list(map(str, command))
        done = subprocess.run([*PROGRAM, *words, "--state", self.state], capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"bench: shoal {' '.join(words)}: {done.stderr.strip()}")
        return done.stdout

    def cold_bytes(self) -> int:
        targets = json.loads(self.shoal("target", "list", "-o", "json"))
        return sum(target["used_bytes"] for target in targets if target["media"] == "object")

    @contextlib.contextmanager
    def policies(self, rate: str | None) -> Iterator[None]:
        """They are moving data within the block."""
        command = [*PROGRAM, "tier", "run", "--state", self.state, *(("--rate", rate) if rate else ())]
        before, until = self.cold_bytes(), time.monotonic() + 60
        with subprocess.Popen(command) as process:
            try:
                while self.cold_bytes() == before:
                    if process.poll() is not None or time.monotonic() > until:
                        sys.exit("bench: the policy moves nothing")
                yield
            finally:
                process.terminate()

    @contextlib.contextmanager
    def running(self, store: Store) -> Iterator[None]:
        try:
            self.shoal("up", self.point, "--mkdir", "-d", "--nodes", 1, "--replicas", 1)
            where = ("--object", f"{store.url}/target", "--endpoint", store.endpoint)
            self.shoal("target", "add", "chunkserver-1", self.state.parent / "index", *where)
            self.shoal("pool", "create", "cold", "--replicas", 1, "--media", "object")
            yield
        finally:
            if self.state.exists():
                self.shoal("down", "--purge", "--yes")

    def mount_anew(self) -> None:
        """Nothing comes from a cache of the mount afterwards."""
        self.shoal("umount", self.point)
        self.shoal("up", self.point, "-d")

    def fill(self, name: str, count: int, size_bytes: int) -> list[Path]:
        (self.point / name).mkdir()
        paths, data = [self.point / name / str(number) for number in range(count)], os.urandom(size_bytes)
        for path in paths:
            path.write_bytes(data)
        os.sync()
        return paths

    def move(self, name: str, pool: str) -> None:
        self.shoal("tier", "move", self.point / name, pool, "-r")


def seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def read_all(path: Path) -> None:
    buffer = bytearray(MIB)
    with open(path, "rb", buffering=0) as file:
        while file.readinto(buffer):
            pass


def read_first(path: Path, opened: contextlib.ExitStack) -> None:
    """It is closed later: the byte has come by then."""
    assert opened.enter_context(open(path, "rb", buffering=0)).read(4096)  # noqa: SIM115


def reads(cluster: Cluster, store: Store, mib: int, swift: Swift | None, delay_ms: int) -> Iterator[Row]:
    large, begun = cluster.fill("large", LARGE_FILES, mib * MIB), cluster.fill("begun", FIRST_BYTES, 4 * MIB)
    obstore.put(store.client, "plain", large[0].read_bytes(), use_multipart=False)
    cluster.move("", "cold")
    os.sync()
    yield from _reads(cluster, store, large, begun, "")
    if swift is not None and delay_ms:
        swift.delay(delay_ms / 1000)
        yield from _reads(cluster, store, large, begun, f"{delay_ms} ms away: ")
        swift.delay(0)
    obstore.delete(store.client, "plain")


def _reads(cluster: Cluster, store: Store, large: list[Path], begun: list[Path], where: str) -> Iterator[Row]:
    mib = large[0].stat().st_size // MIB
    cluster.mount_anew()
    opened = contextlib.ExitStack()
    turns = [{"ranged GET": store.get_first, "open and read": partial(read_first, path, opened)} for path in begun]
    turns += [
        {"obstore": store.get, "rclone cat": store.rclone_cat, "mount": partial(read_all, path)} for path in large
    ]
    times_s: dict[str, list[float]] = defaultdict(list)
    for turn in turns:
        for name, work in turn.items():
            time.sleep(0.1)  # readahead of the one before has ended
            with opened:
                times_s[name].append(seconds(work))
    took_s = {name: median(times) for name, times in times_s.items()}
    for name in ("obstore", "rclone cat", "mount"):
        yield Row(f"{where}{mib} MiB, {name}", mib / took_s[name], "MiB/s")
    faster_s = min(took_s["obstore"], took_s["rclone cat"])
    yield Row(f"{where}mount to the faster (target: 0.8 or more)", faster_s / took_s["mount"], "times")
    for name in ("ranged GET", "open and read"):
        yield Row(f"{where}first byte, {name}", took_s[name] * 1000, "ms")
    yield Row(f"{where}mount to GET (target: 1.2 or less)", took_s["open and read"] / took_s["ranged GET"], "times")


def moves(cluster: Cluster, files: int) -> Iterator[Row]:
    for name, size_bytes, count in (("100 KiB", SMALL_BYTES, files), ("10 MiB", MEDIUM_BYTES, max(1, files // 50))):
        cluster.fill(name, count, size_bytes)
        for pool, way in (("cold", "out"), ("default", "back")):
            yield Row(f"files of {name} moved {way}", count / seconds(partial(cluster.move, name, pool)), "files/s")


def reads_per_s(paths: list[Path], duration_s: float) -> float:
    """Of 100 KiB at random places, past the kernel's cache."""
    size_bytes, count, began = paths[0].stat().st_size, 0, time.perf_counter()
    while time.perf_counter() - began < duration_s:
        fd = os.open(random.choice(paths), os.O_RDONLY | os.O_DIRECT)
        assert os.pread(fd, SMALL_BYTES, random.randrange(size_bytes // SMALL_BYTES) * SMALL_BYTES)
        os.close(fd)
        count += 1
    return count / (time.perf_counter() - began)


def beside_policy(cluster: Cluster, rate: str | None) -> Iterator[Row]:
    hot, old = cluster.fill("hot", HOT_MIB // 64, 64 * MIB), cluster.fill("old", 128, MEDIUM_BYTES)
    cluster.shoal("tier", "policy", "set", old[0].parent, "--to", "cold", "--after", "1s")
    cluster.mount_anew()
    for path in hot:
        read_all(path)  # into the chunkserver's page cache, or later reads would be faster than the first

    rates: dict[str, list[float]] = {"pause": [], "resume": []}
    with cluster.policies(rate):
        reads_per_s(hot, 5)  # the policy notices the reader
        moved_bytes = cluster.cold_bytes()
        for command in list(rates) * ROUNDS:
            cluster.shoal("tier", command)
            reads_per_s(hot, 2)  # and the command
            rates[command].append(reads_per_s(hot, 5))
        moved_bytes = cluster.cold_bytes() - moved_bytes
    for command, what in (("pause", "is paused"), ("resume", "runs")):
        yield Row(f"hot reads while the policy {what}", mean(rates[command]), "reads/s")
        yield Row("  standard deviation of the turns", stdev(rates[command]), "reads/s")
    yield Row("the policy moved", moved_bytes / MIB, "MiB")
    yield Row("hot reads lose (target: 10 or less)", 100 * (1 - mean(rates["resume"]) / mean(rates["pause"])), "%")


def measure(arguments: argparse.Namespace, stack: contextlib.ExitStack) -> Iterator[Row]:
    root, swift = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shoal-bench-"))), None
    if arguments.object:
        store = Store(arguments.object.rstrip("/"), arguments.endpoint)
    else:
        swift = stack.enter_context(Swift(root / "swift"))
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        os.environ.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET)
        store = Store(f"s3://{BUCKET}", swift.endpoint)
    cluster = Cluster(root)
    stack.enter_context(cluster.running(store))
    if "read" in arguments.only:
        yield from reads(cluster, store, arguments.mib, swift, arguments.delay_ms)
    if "move" in arguments.only:
        yield from moves(cluster, arguments.files)
    if "policy" in arguments.only:
        yield from beside_policy(cluster, arguments.rate)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--object", metavar="URL", help="an empty prefix; what is stored there stays")
    parser.add_argument("--endpoint", metavar="URL", default="", help="of a store that is not its provider's own")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--mib", type=int, default=100, help="size of the large files")
    parser.add_argument("--files", type=int, default=1_000, help="how many of 100 KiB move; a fiftieth of 10 MiB")
    parser.add_argument("--delay-ms", type=int, default=30)
    parser.add_argument("--rate", help="of the policy, as for `shoal tier run`")
    parser.add_argument("--json", type=Path, metavar="FILE")
    arguments = parser.parse_args()
    rows = []
    with contextlib.ExitStack() as stack:
        for row in measure(arguments, stack):
            print(f"{row.what:<56} {row.value:>10,.2f} {row.unit}", flush=True)
            rows.append(row._asdict())
    if arguments.json is not None:
        arguments.json.write_text(json.dumps(rows, indent=2))


if __name__ == "__main__":
    main()
