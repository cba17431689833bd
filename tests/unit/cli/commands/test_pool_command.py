"""What `shoal pool` understands and shows."""

import itertools
import re
from types import SimpleNamespace

import msgspec
import pytest

from shoalfs.base.errors import UserError
from shoalfs.cli.commands.pool import describe, fragments
from shoalfs.cli.reports.risks import stopped_writes
from shoalfs.mds import messages as m


def test_fragments_are_given_as_data_plus_parity():
    assert fragments("4+2") == (4, 6)
    assert fragments("8+3") == (8, 11)


@pytest.mark.parametrize("text", ["", "4", "4+", "+2", "1+1", "4+0", "a+b", "4+2+1", "-4+2", "4 + 2"])
def test_anything_else_is_one_line(text):
    with pytest.raises(UserError, match="such as 4\\+2"):
        fragments(text)


def test_pools_are_shown_with_their_redundancy_and_groups():
    raft = m.RaftStatus(1, 1, "tcp:m:1", 1, 1, 1, ((1, "tcp:m:1"),))
    pools = (m.Pool(1, "hot", 2, 1), m.Pool(2, "cold", 6, 5, 4))
    groups = (m.PlacementGroup(1, 1, (1, 2)), m.PlacementGroup(2, 2, (1, 2, 3, 4, 5, 6)))
    found = m.MdsStatus(raft, m.ClusterMap(b"c" * 16, 1, pools, (), groups), (), (), 1, 0, 0, 0, 0, {})
    rows = describe(found)
    assert [(row["name"], row["redundancy"], row["min_ack"], row["groups"]) for row in rows] == [
        ("hot", "2 replicas", 1, 1),
        ("cold", "4+2", 5, 1),
    ]
    assert [row["state"] for row in rows] == ["open", "open"]
    msgspec.json.encode(rows)


@pytest.mark.parametrize(
    ("pool", "groups", "said"),
    [
        (m.Pool(1, "p", 3, 3, 2), ["abc", "bca"], r"while one of a, b, c is down.*`shoal pool set p --min-ack 2`$"),
        (m.Pool(1, "p", 3, 3, 2), ["abc", "bcd", "cda", "dab"], "^$"),
        (m.Pool(1, "p", 3, 2, 2), ["abc"], "^$"),
        (m.Pool(1, "p", 4, 3, 2), ["aabc"], "while a is down.*--min-ack 2`$"),
        (m.Pool(1, "p", 6, 5, 4), ["aaabbb"], "at most 3 of its targets: add a storage machine$"),
        (m.Pool(1, "p", 2, 1), ["ab"], "^$"),
        (m.Pool(1, "p", 2, 2), ["ab"], "--min-ack 1`$"),
        (m.Pool(1, "p", 1, 1), ["a", "b"], "^$"),
        (m.Pool(1, "p", 1, 1), ["a"], "while a is down.*: add a storage machine$"),
        (m.Pool(1, "p", 1, 1, media=m.OBJECT_STORE), ["a"], "^$"),
        (m.Pool(1, "p", 2, 1), [], "^$"),
    ],
)
def test_pool_that_needs_every_server_for_writes_says_so(pool, groups, said):
    """Each letter is a target, on the server of that name."""
    nodes, numbers = "".join(groups), itertools.count(1)
    targets = tuple(SimpleNamespace(id=number, node=node) for number, node in enumerate(nodes, 1))
    placed = tuple(m.PlacementGroup(1, 1, tuple(next(numbers) for _ in group)) for group in groups)
    assert re.search(said, stopped_writes(m.ClusterMap(b"c" * 16, 1, (pool,), targets, placed), pool))
