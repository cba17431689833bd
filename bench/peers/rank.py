"""What runs on a client's host: ``python rank.py UID``, in the mount. It is a rank as in `cli/bench/rank.py`.

The python of another release may run it, so the programs use nothing of shoalfs but the workloads of `shoal bench`
and the public client.
"""

import os
import sys
from collections import ChainMap
from pathlib import Path

from shoalfs.cli.bench import rank, workloads

if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[2]))
    from bench.peers import (
        caches,
        calls,
        checkpoints,
        formats,
        jobs,
        loaders,
        mlperf,
        models,
        programs,
        reads,
        together,
    )

    os.setgroups([])
    os.setgid(int(sys.argv[1]))
    os.setuid(int(sys.argv[1]))
    modules = (workloads, programs, together, caches, mlperf, models, jobs, reads, checkpoints, formats, loaders)
    rank.serve(ChainMap({"repeat": calls.repeat}, *map(vars, reversed(modules))).__getitem__)
