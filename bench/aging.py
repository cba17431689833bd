"""How fast files with several histories are read after compaction, beside fresh copies.

Each round reads all files through a new mount. The speed is that of the median round; 1 is as fast as the copy.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from shoalfs.base.limits import KIB, MIB

SETTLED_S = 12  # without a change of the extents
PATIENCE_S = 150


def shoal(*words: object) -> str:
    program = Path(sys.executable).with_name("shoal")
    return subprocess.run([program, *map(str, words)], check=True, stdout=subprocess.PIPE, text=True).stdout


def updated(size_bytes: int, count: int, length_bytes: int, path: Path) -> bytes:
    chance = Random(1)
    content = bytearray(chance.randbytes(size_bytes))
    with path.open("wb", buffering=0) as file:
        file.write(content)
        for number in range(count):
            if number % (1 + count // 40) == 0:
                os.fsync(file.fileno())
            at = chance.randrange(size_bytes // length_bytes) * length_bytes
            content[at : at + length_bytes] = data = chance.randbytes(length_bytes)
            os.pwrite(file.fileno(), data, at)
    return bytes(content)


def appended(count: int, length_bytes: int, path: Path) -> bytes:
    content = Random(1).randbytes(count * length_bytes)
    with path.open("ab", buffering=0) as file:
        for at in range(0, len(content), length_bytes):
            file.write(content[at : at + length_bytes])
            os.fsync(file.fileno())
    return content


HISTORIES = {
    "32 MiB, 1,500 updates of 4 KiB": partial(updated, 32 * MIB, 1_500, 4 * KIB),
    "32 MiB, 34 updates of 4 KiB": partial(updated, 32 * MIB, 34, 4 * KIB),
    "32 MiB, 64 updates of 512 KiB": partial(updated, 32 * MIB, 64, 512 * KIB),
    "2 MiB, 6 updates of 4 KiB": partial(updated, 2 * MIB, 6, 4 * KIB),
    "256 KiB, 4 updates of 4 KiB": partial(updated, 256 * KIB, 4, 4 * KIB),
    "256 KiB, 1 update of 4 KiB": partial(updated, 256 * KIB, 1, 4 * KIB),
    "400 appends of 100 bytes": partial(appended, 400, 100),
    "128 appends of 64 KiB": partial(appended, 128, 64 * KIB),
}


def settled_extents(top: Path) -> dict[str, int]:
    before: dict[str, int] = {}
    for _ in range(PATIENCE_S // SETTLED_S):
        now = {name: json.loads(shoal("info", top / name, "--json"))["extent_count"] for name in HISTORIES}
        if now == before:
            return now
        before = now
        time.sleep(SETTLED_S)
    sys.exit(f"compaction has not ended within {PATIENCE_S} s")


def measure(top: Path, other: Path, rounds: int) -> None:
    contents = {name: history(top / name) for name, history in HISTORIES.items()}
    contents |= {f"{name}, fresh": content for name, content in contents.items()}
    for name in HISTORIES:
        (top / f"{name}, fresh").write_bytes(contents[name])
    (top / "warm-up").write_bytes(bytes(32 * MIB))
    extents, times_s = settled_extents(top), defaultdict[str, list[float]](list)
    for number in range(rounds):
        shoal("mount", "-d", "--mkdir", other)
        try:
            (other / "warm-up").read_bytes()
            for name in Random(number).sample(sorted(contents), len(contents)):
                began = time.perf_counter()
                found = (other / name).read_bytes()
                times_s[name].append(time.perf_counter() - began)
                if found != contents[name]:
                    sys.exit(f"{name}: other bytes were read than written")
        finally:
            shoal("umount", other)
    for name in HISTORIES:
        aged_s, fresh_s = (statistics.median(times_s[one]) for one in (name, f"{name}, fresh"))
        print(f"{name:32} {extents[name]:4} extents {1e3 * aged_s:7.1f} ms, speed {fresh_s / aged_s:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    rounds = parser.parse_args().rounds
    with TemporaryDirectory(dir="/var/tmp") as directory:
        os.environ["SHOAL_STATE"] = f"{directory}/state"
        try:
            shoal("up", "-d", "--no-ui", "--mkdir", top := Path(directory, "writer"))
            measure(top, Path(directory, "reader"), rounds)
        finally:
            shoal("down", "--state", f"{directory}/state", "--force")


if __name__ == "__main__":
    main()
