"""Whose code the processors run during a row, from the samples of perf(1)."""

import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.peers.hosts import Failed, Host, run

# By the first pattern that the name of the binary matches. The C library mostly copies, for TLS and for Python.
_PARTS = {
    "cipher": r"lib(crypto|ssl)",
    "hash": r"xxhash",
    "libc": r"libc\.|vdso",
    "our C": r"/(native|engine|carriers)/_",
    "Python": r"",
}


@contextmanager
def sampling(hosts: list[Host], programs: list[int], samples: Path) -> Iterator[dict[str, float]]:
    """Samples all processes of the hosts. After the block, the result has the share of each part."""
    pids = {pid for host in hosts for pid in host.pids()}
    shares: dict[str, float] = {}
    samples.parent.mkdir(parents=True, exist_ok=True)
    command = ["perf", "record", "-qNB", "-e", "cpu-clock", "-F", "499", "-o", samples, "-p", ",".join(map(str, pids))]
    with subprocess.Popen([*command, "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as perf:
        if not perf.stdout.readline():
            raise Failed("perf has not started: see above")
        yield shares
    ours, counts = pids.difference(programs), Counter()
    for line in run("perf", "script", "-i", samples, "-F", "pid,ip,dso").splitlines():
        pid, _, binary = line.split(maxsplit=2)
        if "kernel" in binary or ".ko" in binary:
            counts["kernel"] += 1
        elif int(pid) in ours:
            counts[next(part for part, pattern in _PARTS.items() if re.search(pattern, binary))] += 1
        else:
            counts["program"] += 1
    shares.update((part, count / counts.total()) for part, count in counts.most_common())
