"""Random calls on several mounts with tiny limits, quotas, kills and takeovers, beside a local directory.

A seed gives the same limits and calls again, but timers may fire at other moments. Root is needed.
"""

import argparse
import sys
import time
from itertools import count, takewhile
from pathlib import Path
from tempfile import TemporaryDirectory

from harness.faults import shrunken_run
from harness.faults.catalogue import FAULTS
from harness.kept_logs import keep_failed_seed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0, help="after which no further seed begins")
    parser.add_argument("--rounds", type=int, default=40, help="of each seed; a round has a hundred calls")
    parser.add_argument("--first", type=int, default=int(time.time()), help="seed; the next ones count on")
    parser.add_argument("--seeds", type=int, nargs="+", help="run only these")
    parser.add_argument(
        "--plant", choices=FAULTS, default="", metavar="FAULT", help="of tests/harness/faults/catalogue.py"
    )
    arguments = parser.parse_args()
    end_s, passed, failed = time.monotonic() + 60 * arguments.minutes, 0, []
    with TemporaryDirectory() as extensions:
        for seed in takewhile(lambda _: time.monotonic() < end_s, arguments.seeds or count(arguments.first)):
            try:
                shrunken_run.run(seed, arguments.rounds, Path(extensions), arguments.plant)
                passed += 1
                print(f"seed {seed} has passed", flush=True)
            except Exception:
                failed.append(seed)
                keep_failed_seed(seed)
    print(f"{passed} seeds passed; failed: {failed or 'none'}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
