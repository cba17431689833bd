"""How many Python calls and requests one operation costs. Noise hardly changes these counts.

Needs root. Each cell has the mean, and in brackets the least, on which a mount test has
bounds. Each resumption of a coroutine counts as a call.
"""

import argparse

from bench.calls.counts import COLUMNS, counted
from bench.calls.rows import ROWS

parser = argparse.ArgumentParser("python -m bench calls", description=__doc__)
parser.add_argument("--only", default="", metavar="WORD", help="the rows with this in their title")
parser.add_argument("--operations", type=int, default=200, metavar="N", help="of each row")
parser.add_argument("--functions", type=int, default=0, metavar="N", help="list those that are called most")
arguments = parser.parse_args()

with counted() as cluster:
    print(" " * 24, *(f"{name:>14}" for name in COLUMNS))
    for title in (title for title in ROWS if arguments.only in title):
        mean, least, functions, _ = cluster.measure(ROWS[title], arguments.operations)
        cells = [f"{mean[name]:.{int(name == 'requests')}f} ({least[name]:.0f})" for name in COLUMNS]
        print(f"{title:<24}", *(f"{cell:>14}" for cell in cells), flush=True)
        for kind, calls in functions.items():
            for function, count in calls.most_common(arguments.functions):
                print(f"    {kind:<12}{count:>7.1f}  {function}")
