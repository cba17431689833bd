"""A cluster is without risks only if it loses nothing with any one machine."""

import pytest

from shoalfs.cli.reports.risks import risks
from shoalfs.mds.messages import ClusterMap, MdsStatus, PlacementGroup, Pool, RaftStatus, Target, TargetState

COPIES, FRAGMENTS = Pool(1, "p", 2, 1), Pool(1, "p", 4, 3, data=2)


def address(host, port):
    return f"unix:/run/{port}" if host == "u" else f"tcp:{host}:{port}"


def status(nodes, disks, pool):
    """Each letter is the machine of a metadata node, or of a target; all targets are one group, if they are enough."""
    members = tuple((number, address(host, number)) for number, host in enumerate(nodes, 1))
    targets = tuple(
        Target(number, b"u" * 16, f"name-{number}", address(host, number), 1, TargetState.UP, 1000)
        for number, host in enumerate(disks, 1)
    )
    groups = (PlacementGroup(1, 1, tuple(t.id for t in targets)),) if len(targets) == pool.replicas else ()
    map_ = ClusterMap(b"c" * 16, 1, (pool,), targets, groups)
    return MdsStatus(RaftStatus(1, 1, members[0][1], 1, 1, 1, members), map_, (), (), 0, 0, 0, 0, 0, {})


@pytest.mark.parametrize(
    ("nodes", "disks", "pool", "told"),
    [
        ("abc", "ab", COPIES, []),
        ("aabbc", "aabb", FRAGMENTS, []),
        ("a", "ab", COPIES, ["all metadata is on a only"]),
        ("ab", "ab", COPIES, ["without a the 2 metadata nodes have no quorum"]),
        ("abb", "ab", COPIES, ["without b the 3 metadata nodes have no quorum"]),
        ("abc", "aa", COPIES, ["1 of 1 placement groups of pool p would be lost if a failed"]),
        ("abc", "abbb", FRAGMENTS, ["1 of 1 placement groups of pool p would be lost if b failed"]),
        ("abc", "a", COPIES, ["pool p needs 2 targets"]),
        ("abc", "a", Pool(1, "p", 1, 1), ["pool p keeps one copy"]),
        ("uuu", "uu", COPIES, ["all metadata is on this machine only", "1 of 1 placement groups"]),
    ],
)
def test_risks_are_those_of_losing_one_machine(nodes, disks, pool, told):
    found = risks(status(nodes, disks, pool))
    assert len(found) == len(told), found
    assert all(map(str.startswith, found, told, strict=False)), found
