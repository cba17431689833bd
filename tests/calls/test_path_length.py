"""Upper bounds on the requests that one operation sends to the leader.

They apply to the cheapest operations of a run, which load changes least, and with a margin to the mean of all.
`./check` runs this step alone.
`python -m bench calls --only WORD --functions 200` shows what has grown.
"""

from bench.calls.counts import counted
from bench.calls.rows import ROWS

from harness.cluster import require_fuse
from harness.waits import until_leased

REQUESTS_MAX = {
    "append and fsync": 1,
    "create 200 KB and fsync": 1,
    "create in turn": 1,
    "append in turn": 2,
    "hand over 3 KB": 4,  # in this row and the next, one is for the times of the shared directory in the reader's path
    "publish 256 KB": 5,
    "count under a lock": 7,
}
MEAN_MARGIN = 0.4  # for batches and releases that a timer sends
# Mounts that contend for a directory ask for its lease and list it again as time passes, about eight times a second in
# all. On a slow machine that is more than the margin.
RETRIES_PER_S = 12


def test_requests_of_each_operation():
    require_fuse()
    with counted() as cluster:
        for title, row in ROWS.items():
            limit = REQUESTS_MAX[title]
            for _ in range(5):  # where each operation outlasts a timer, all of them have its work
                counts = cluster.measure(row, 40, until_leased)  # a shared root would add a stat to each path
                least, mean = int(counts.least["requests"]), counts.mean["requests"]
                margin = max(MEAN_MARGIN, RETRIES_PER_S * counts.seconds)
                if least <= limit and mean <= limit + margin:
                    break
            assert least <= limit, title
            assert mean <= limit + margin, title
