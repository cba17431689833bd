"""Writes many times a pool's size while files fill 70 % of it, with killed mounts and leaders.

    python -m tests.long_runs full_pool [--times 20] [--seed 1] [--erasure] [--target-mib 128] [--chunk-kib 4096]

Needs root. No call may fail, every byte must be right, fsck must be clean, and compaction may copy at most three
times what was written.
"""

import argparse
import os
import time

from harness.workloads.churn import Churn, small_cluster

FAULTS = ("", "leader", "", "mount", "")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--erasure", action="store_true", help="2+1 fragments in place of two copies")
    parser.add_argument("--target-mib", type=int, default=128, help="the size of each of the three targets")
    parser.add_argument("--chunk-kib", type=int, default=4096, help="smaller targets need smaller chunks")
    arguments = parser.parse_args()
    began = time.monotonic()
    with small_cluster(arguments.target_mib << 20, "--mds", "3", "--nodes", "3") as cluster:
        os.setxattr(cluster.point, "trusted.shoal.chunk_bytes", b"%d" % (arguments.chunk_kib << 10))
        churn = Churn(cluster, arguments.seed, *(("--erasure", "2+1") if arguments.erasure else ("--replicas", "2")))
        for number in range(arguments.times):
            churn.one_round(fault := FAULTS[number % len(FAULTS)])
            compacted = churn.compacted_bytes() >> 20
            what = f"round {number + 1}, killed: {fault or 'none'}; compacted so far: {compacted} MiB"
            print(f"{time.monotonic() - began:.0f} s: {what}", flush=True)
        churn.check()
        written = churn.writers[0].written + churn.writers[1].written
        assert churn.compacted_bytes() <= 3 * written.total(), "compaction has copied too much"
        kinds = ", ".join(f"{kind} {size_bytes >> 20}" for kind, size_bytes in sorted(written.items()))
        print(f"ok: {written.total() >> 20} MiB ({kinds}) into a pool of {churn.pool_bytes >> 20} MiB")


if __name__ == "__main__":
    main()
