"""As a program: `shoal` on a machine that seems to have 32 processors, so with the threads and budgets of one."""

import os
import sys

if __name__ == "__main__":
    os.sched_getaffinity = lambda _: set(range(32))

    from shoalfs.base import machine_processors

    machine_processors.quota = lambda: None

    from shoalfs.__main__ import main

    sys.exit(main())
