"""Upper bounds on the requests that one operation sends to the leader.

They apply to the cheapest operations of a run, which load changes least. `./check` runs this step alone.
`python -m bench calls --only WORD --functions 200` shows what has grown.
"""

from bench.calls.counts import counted
from bench.calls.rows import ROWS

from harness.cluster import require_fuse

REQUESTS_MAX = {
    "append and fsync": 1,
    "create 200 KB and fsync": 1,
    "create in turn": 1,
    "append in turn": 2,
    "hand over 3 KB": 3,
    "publish 256 KB": 4,
    "count under a lock": 7,
}


def test_requests_of_each_operation():
    require_fuse()
    with counted() as cluster:
        for title, row in ROWS.items():
            for _ in range(3):  # where each operation outlasts a timer, all of them have its work
                if (requests := int(cluster.measure(row, 40).least["requests"])) <= REQUESTS_MAX[title]:
                    break
            assert requests <= REQUESTS_MAX[title], title
