"""Inline or chunk? Files per second for each size, stored in the metadata and in chunks, in one run on one mount.

    python -m bench inline_curve MNT [--files N] [--procs N] [--rounds N]

Sets ``trusted.shoal.inline_bytes`` on two directories of the mount (needs root) and compares them; rounds are
interleaved and the best of each counts. The default of INLINE_BYTES_DEFAULT in base/limits.py rests on this.
"""

import argparse
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

SIZES = (4096, 8192, 16_384, 32_768, 65_512)
INLINE_BYTES_MAX = 65_512


def write(job: tuple[str, int, int, int]) -> None:
    directory, first, count, size = job
    content = os.urandom(size)
    os.mkdir(f"{directory}/{first}")
    for index in range(first, first + count):
        with open(f"{directory}/{first}/{index}", "wb", buffering=0) as file:
            file.write(content)


def read(job: tuple[str, int, int, int]) -> None:
    directory, first, count, size = job
    for index in range(first, first + count):
        with open(f"{directory}/{first}/{index}", "rb", buffering=0) as file:
            assert len(file.read()) == size


def rate(pool: ProcessPoolExecutor, work, directory: Path, files: int, procs: int, size: int) -> float:
    share = files // procs
    jobs = [(str(directory), first, share, size) for first in range(0, share * procs, share)]
    begin = time.perf_counter()
    list(pool.map(work, jobs))
    return share * procs / (time.perf_counter() - begin)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("mount", type=Path)
    parser.add_argument("--files", type=int, default=400)
    parser.add_argument("--procs", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    best: dict[tuple[int, str, str], float] = {}
    with ProcessPoolExecutor(arguments.procs) as pool:
        for _ in range(arguments.rounds):
            for size in SIZES:
                for kind, limit in (("inline", INLINE_BYTES_MAX), ("chunk", 0)):
                    with tempfile.TemporaryDirectory(dir=arguments.mount) as path:
                        os.setxattr(path, "trusted.shoal.inline_bytes", str(limit).encode())
                        for name, work in (("write", write), ("read", read)):
                            if name == "read":
                                Path("/proc/sys/vm/drop_caches").write_text("3")
                            found = rate(pool, work, Path(path), arguments.files, arguments.procs, size)
                            best[size, kind, name] = max(best.get((size, kind, name), 0.0), found)
    print(f"{'bytes':>7}{'write inline':>14}{'chunk':>8}{'ratio':>7}{'read inline':>14}{'chunk':>8}{'ratio':>7}")
    for size in SIZES:
        row = f"{size:>7}"
        for name in ("write", "read"):
            inline, chunk = best[size, "inline", name], best[size, "chunk", name]
            row += f"{inline:>14.0f}{chunk:>8.0f}{inline / chunk:>7.2f}"
        print(row)


if __name__ == "__main__":
    main()
