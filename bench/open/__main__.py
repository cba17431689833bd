"""Files without a mount, beside a mount, a local filesystem and other S3 servers, in one run. Needs root.

Starts a cluster of its own (one chunkserver, one copy), a gateway, and each other S3 server that is installed: Swift
(`./check clients` installs it, and PyTorch), and `minio` and `weed` (SeaweedFS) if they are on PATH. Without --beside
all of them run in a network namespace that has only loopback.

  files   4 KiB and 100 KiB in random order, by one process and by four: `read_many`, the mount, the local filesystem
  epoch   a shuffled epoch of the files of 100 KiB, with one worker and four: DataLoader and EpochLoader
  s3      GET of 4 KiB, PUT and GET of 64 MiB, by one process and by four; small PUT and GET with boto3

"cold": the client is new, and the kernel's caches were dropped, which are the servers' too, except for the pages
that the metadata node has mapped. GETs of 4 KiB are warm.
The rounds are interleaved, and the best of each counts, because other work on the machine only makes things slower.
"""

import argparse
import ctypes
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from bench.open import files, s3, servers
from bench.open.cluster import running
from bench.open.results import Results

PARTS: Final = ("files", "epoch", "s3")
_CLONE_NEWNET: Final = 0x4000_0000


def leave_network() -> None:
    """From now on only loopback exists, so no server can be reached from outside or report to its makers."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        sys.exit(f"bench: cannot make a network namespace: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def measure(options: argparse.Namespace, root: Path, results: Results) -> None:
    with running(root) as cluster:
        if {"files", "epoch"} & set(options.only):
            files.make(cluster.point, options.files)
            files.make(cluster.local, options.files)
        if "files" in options.only:
            for _ in range(options.rounds):
                files.measure(cluster, options.files, options.batch, results)
        if "s3" in options.only:
            with servers.started(cluster) as own:
                s3.measure([*own, *options.beside], options.rounds, results)
        if "epoch" in options.only:
            from bench.open import epoch  # last, so that no other process is forked with PyTorch in it

            for compute_ms in options.compute:
                epoch.measure(cluster, options.files, compute_ms / 1000, options.load / 1000, results)


def server(text: str) -> servers.Server:
    name, _, rest = text.partition("=")
    return servers.Server(name, *rest.split(","))


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench open", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--ext4", type=Path, metavar="DIR", help="where all servers and the local files are stored")
    parser.add_argument("--files", type=int, default=4_000, help="of each size; 1000 fit the cache of the mount")
    parser.add_argument("--batch", type=int, default=256, help="files in one read_many")
    parser.add_argument("--rounds", type=int, default=2, help="of files and s3")
    parser.add_argument(
        "--compute", type=float, nargs="+", default=(50, 100), metavar="MS", help="training waits so long for a batch"
    )
    parser.add_argument("--load", type=float, default=45, metavar="MS", help="all workers decode a batch in this time")
    parser.add_argument("--beside", action="append", default=[], type=server, metavar="NAME=URL,KEY,SECRET")
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    if os.geteuid():
        sys.exit("bench: only root can drop the kernel's caches: run it with sudo")
    if not options.beside:
        leave_network()
    results = Results()
    with tempfile.TemporaryDirectory(prefix="shoal-bench-", dir=options.ext4) as root:
        measure(options, Path(root).resolve(), results)
    print(results.table())
    if options.json is not None:
        options.json.write_text(results.json())


if __name__ == "__main__":
    main()
