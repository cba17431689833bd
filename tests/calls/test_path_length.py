"""Upper bounds on the Python calls and requests of one operation, so that the general path stays short.

They apply to the cheapest operations, which load changes least, and are about half above those of an idle machine.
`./check` runs this step alone.
`python -m bench calls --only WORD --functions 200` shows what has grown.
"""

from bench.calls.counts import counted
from bench.calls.rows import ROWS

from harness.cluster import require_fuse

BOUNDS = {
    "append and fsync": {"mount": 450, "mds": 380, "requests": 1},
    "create 200 KB and fsync": {"mount": 1_300, "mds": 600, "requests": 1},
    "create in turn": {"mount": 650, "mds": 260, "requests": 1},
    "append in turn": {"mount": 800, "mds": 480, "requests": 2},
    "hand over 3 KB": {"mount": 1_250, "mds": 830, "requests": 3},
    "publish 256 KB": {"mount": 2_200, "mds": 1_120, "requests": 4},
    "count under a lock": {"mount": 3_000, "mds": 1_700, "requests": 7},
}


def test_calls_and_requests_of_each_operation():
    require_fuse()
    with counted() as cluster:
        for title, row in ROWS.items():
            for _ in range(3):  # where each operation outlasts a timer, all of them have its work
                least = cluster.measure(row, 40).least
                if not (
                    above := {name: least[name] for name, bound in BOUNDS[title].items() if least[name] >= bound + 1}
                ):
                    break
            assert not above, title
