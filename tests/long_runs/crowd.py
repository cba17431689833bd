"""Several programs at once on three mounts, with mappings, forks, quotas, kills and short outages.

A seed gives the same calls again, but the programs meet at other moments. Root is needed.
"""

import argparse
import sys
import time
from itertools import count, takewhile

from harness.cluster import BLIND
from harness.crowd.run import CASTS, FAULTS, rounds_of, run
from harness.faults.catalogue import CROWD_FAULTS, KERNEL_FAULTS
from harness.kept_logs import keep_failed_seed

PLANTS = CROWD_FAULTS | KERNEL_FAULTS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0, help="after which no further seed begins")
    parser.add_argument("--rounds", type=int, default=28, help="of each seed; a round takes some seconds")
    parser.add_argument("--first", type=int, default=int(time.time()), help="seed; the next ones count on")
    parser.add_argument("--seeds", type=int, nargs="+", help="run only these")
    parser.add_argument("--cast", choices=CASTS, help="the programs of all rounds")
    parser.add_argument("--fault", choices=FAULTS, help="of all rounds")
    parser.add_argument("--share", type=float, default=1.0, help="of their usual acts that the programs do")
    parser.add_argument("--blind", choices=BLIND, default="", help="why the mounts cannot see the programs' calls")
    parser.add_argument(
        "--plant", choices=PLANTS, default="", metavar="FAULT", help="of tests/harness/faults/catalogue.py"
    )
    arguments = parser.parse_args()
    end_s, passed, failed = time.monotonic() + 60 * arguments.minutes, 0, []
    for seed in takewhile(lambda _: time.monotonic() < end_s, arguments.seeds or count(arguments.first)):
        rounds = [
            (arguments.cast or cast, arguments.fault or fault) for cast, fault in rounds_of(seed, arguments.rounds)
        ]
        try:
            counts = run(seed, rounds, arguments.plant, arguments.share, arguments.blind)
            print(f"seed {seed} has passed: {dict(counts)}", flush=True)
            passed += 1
        except Exception:
            failed.append(seed)
            keep_failed_seed(seed)
    print(f"{passed} seeds passed; failed: {failed or 'none'}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
