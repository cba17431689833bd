"""A PyTorch job on two mounts goes without a network and without a quorum, and through a restart of all servers.

    python -m tests.long_runs outages [--minutes 5]

Needs root and torch. All timers have their defaults; tests/clients/test_outages.py runs the same with short ones.
"""

import argparse
from functools import partial

from harness.faults.outages import survive_outages


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=5.0, help="of each of the two outages")
    survive_outages(60 * parser.parse_args().minutes, {}, partial(print, flush=True))


if __name__ == "__main__":
    main()
