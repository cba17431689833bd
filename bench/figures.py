"""All figures of docs/reference/performance.md and scale.md, in one run. Needs root and an idle machine.

    python -m bench figures [--only NAME...] [--beside NAME=SHOAL]

It runs the other benchmarks one after another, and prints each command, its output and its duration. `open` and `tier`
need the packages of `./check clients`. --beside adds a cluster of another release to `ladder`; SHOAL is that release's
`shoal` program. The exit code is 1 if a benchmark has failed; the others still run.
"""

import argparse
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

SHOAL: Final = str(Path(sys.executable).with_name("shoal"))
LADDER: Final = "--files 1000 --listed 10000 --large-mib 256 --checkpoint-mib 256"
CACHES: Final = '--files 1000 --listed 10000 --only "ingest 4 KiB, 4" again "git status" "read 4 KiB, 2nd"'
ALONE: Final = (
    "remote_reads --mib 512 --reads 3000",
    "open --files 2000 --rounds 1",
    "tier --only read move --files 500",
    "transport",
    "raft --seconds 1",
    "group --seconds 1 --in-flight 1 256",
    "chunks --seconds 1",
    "failover --kills 10",
    "erasure --codec-only",
    "redundancy --mib 256 --only lost",
    "chain --mbit 0 200 --mib 32 --rounds 1",
    "namespace_check 200000",
    "scale_units",
    "scale --percent 100 --skip founding second_pool",
)
"""Those that make their own clusters."""


def bench(*arguments: object) -> bool:
    words, began_s = [*map(str, arguments)], time.monotonic()
    print(f"\n$ python -m bench {shlex.join(words)}", flush=True)
    code = subprocess.run([sys.executable, "-m", "bench", *words], check=False).returncode
    print(
        f"{words[0]}: {f'FAILED with {code}' if code else 'done'} after {time.monotonic() - began_s:.0f} s", flush=True
    )
    return not code


@contextmanager
def cluster(root: Path, shoal: str) -> Iterator[str]:
    """One metadata node, one chunkserver, and a mount at ``root``/mnt. Yields a command that restarts the mount."""
    state, point = ("--state", str(root / "state")), str(root / "mnt")
    up = [shoal, "up", point, *state, "--mkdir", "-d", "--nodes", "1", "--replicas", "1"]
    root.mkdir()
    try:
        subprocess.run(up, check=True, stdout=subprocess.DEVNULL)
        yield shlex.join(["sh", "-c", f"{shlex.join([shoal, 'umount', point, *state])} && {shlex.join(up)}"])
    finally:
        subprocess.run([shoal, "down", *state], check=True, stdout=subprocess.DEVNULL)


def ladder(top: Path, releases: dict[str, str]) -> bool:
    (top / "ext4").mkdir()
    with ExitStack() as stack:
        restarts = [
            f"--restart={name}={stack.enter_context(cluster(top / name, shoal))}" for name, shoal in releases.items()
        ]
        places = [f"{name}={top / name}/mnt" for name in releases]
        return bench("ladder", f"ext4={top}/ext4", *places, *restarts, *shlex.split(LADDER))


def caches(top: Path) -> bool:
    """The mount options that change what the kernel caches."""
    root, point = top / "caches", top / "uncached"
    with cluster(root, SHOAL):
        state = ("--state", str(root / "state"))
        subprocess.run([SHOAL, "mount", point, *state, "-d", "--mkdir", "-o", "entry-timeout-ms=0"], check=True)
        try:
            return bench("ladder", f"cached={root}/mnt", f"uncached={point}", *shlex.split(CACHES))
        finally:
            subprocess.run([SHOAL, "umount", point, *state], check=True)


def main() -> int:
    alone = {command.split()[0]: command.split() for command in ALONE}
    names = ["ladder", "caches", *alone]
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME", help=", ".join(names))
    parser.add_argument("--beside", action="append", default=[], metavar="NAME=SHOAL")
    options = parser.parse_args()
    releases = {"shoalfs": SHOAL} | dict(pair.split("=", 1) for pair in options.beside)
    with tempfile.TemporaryDirectory(prefix="figures-") as top:
        with_mounts = {"ladder": lambda: ladder(Path(top), releases), "caches": lambda: caches(Path(top))}
        passed = [bench(*alone[name]) if name in alone else with_mounts[name]() for name in options.only]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
