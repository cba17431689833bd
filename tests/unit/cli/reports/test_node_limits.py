"""Status names the limits of metadata nodes that are near, each with a remedy."""

import msgspec
import pytest

from shoalfs.cli.commands.status import Health, Nodes, as_json
from shoalfs.cli.reports.node_limits import scarce_space, slowdowns
from shoalfs.mds import messages as m
from shoalfs.mds.messages.node_usage import NodeUsage, ThreadLoad

GIB = 1 << 30
ROOMY = m.StoreRoom(10 * GIB, 1024 * GIB, 900 * GIB)
EASY = NodeUsage(ROOMY, 64 * GIB, ThreadLoad(5, 0))


def status(store=ROOMY, inline_bytes=0):
    raft = m.RaftStatus(1, 1, "tcp:a:1", 3, 10, 10, ((1, "tcp:a:1"), (2, "tcp:b:1"), (3, "tcp:c:1")))
    return m.MdsStatus(
        raft=raft,
        map=m.ClusterMap(b"c" * 16, 7, (), (), ()),
        usage=(),
        sessions=(),
        inodes=5,
        inline_files=3,
        inline_bytes=inline_bytes,
        orphans=0,
        garbage_chunks=0,
        counters={},
        store=store,
    )


def changed(**fields):
    return msgspec.structs.replace(EASY, **fields)


@pytest.mark.parametrize(
    ("room", "words"),
    [
        (m.StoreRoom(50, 100, 900 << 20), "has 900 MiB left on its disk: free some space there, or move mds.data_dir"),
        (m.StoreRoom(400 * GIB, 1024 * GIB, 100 * GIB), "has 100 GiB left on its disk"),
        (m.StoreRoom(81, 100, 9 << 40), "uses 81 % of its maximum size: remove files, or raise mds.store_bytes_max"),
    ],
)
def test_store_that_will_be_full_soon_is_named_on_any_node(room, words):
    (of_old_leader,) = scarce_space(status(room), {})
    assert f"mds 1 {words}" in of_old_leader
    full = msgspec.structs.replace(room, is_full=True)
    (of_follower,) = scarce_space(status(), {1: EASY, 2: changed(store=full)})
    assert (f"mds 2 {words}" in of_follower, "mds 1" in of_follower) == (True, False)
    assert not scarce_space(status(full), {1: changed(store=full)}), "that is a reason of the health"


@pytest.mark.parametrize("room", [m.StoreRoom(79, 100, 9 << 40), m.StoreRoom(400 * GIB, 1024 * GIB, 101 * GIB)])
def test_store_below_four_fifths_is_not_named(room):
    assert not scarce_space(status(room), {2: changed(store=room)})


def test_nodes_that_outgrow_their_memory_share_a_line():
    usages = {1: changed(memory_bytes=13 * GIB), 2: changed(memory_bytes=12 * GIB), 3: changed(memory_bytes=4 * GIB)}
    (line,) = slowdowns(status(), usages)
    assert line.startswith("the metadata of mds 2 takes 83 % of its 12.0 GiB of memory, that of mds 3 takes 250 % of")
    assert ("add memory" in line, "inline_bytes" in line) == (True, False)
    assert "inline_bytes -v 0 DIR" in slowdowns(status(inline_bytes=6 * GIB), usages)[0]


@pytest.mark.parametrize(
    ("load", "words"), [(ThreadLoad(80, 5), "`shoal limit set`"), (ThreadLoad(15, 84), "for a processor for 84 %")]
)
def test_saturated_leader_gets_the_remedy_for_its_cause(load, words):
    (line,) = slowdowns(status(), {1: changed(thread=load)})
    assert (line.startswith("the leader, mds 1, is saturated"), words in line) == (True, True)
    assert not slowdowns(status(), {1: EASY, 2: changed(thread=load)}), "a follower"


@pytest.mark.parametrize("usages", [{}, {1: changed(thread=None)}, {1: changed(thread=ThreadLoad(70, 14))}])
def test_old_new_or_merely_busy_leader_is_not_named(usages):
    assert not slowdowns(status(), usages)


def test_slow_cluster_is_not_at_risk():
    nodes = Nodes(usages={1: changed(memory_bytes=GIB, thread=ThreadLoad(99, 1))})
    exact = as_json(status(), {1: True, 2: True, 3: True}, Health("healthy", ()), {}, (), nodes)
    assert (exact["risks"], len(exact["notes"])) == ([], 2)
    assert [(row["node"], row["running_percent"]) for row in exact["metadata_nodes"]] == [(1, 99)]
