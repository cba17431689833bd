"""One word for how the cluster is, and the keys that programs rely on."""

from types import SimpleNamespace

import msgspec
import pytest
import trio

from shoalfs.cli.commands.status import as_json, ask_settled, assess, redundancy
from shoalfs.cli.readable import date, size
from shoalfs.cli.reports import filesystems, mirrors
from shoalfs.cli.reports.filesystems import Seen
from shoalfs.cli.reports.space import trash_reach
from shoalfs.cli.ui import view
from shoalfs.mds.messages import (
    Absence,
    ClusterMap,
    MdsStatus,
    MirrorStatus,
    PlacementGroup,
    Pool,
    RaftStatus,
    RepairStatus,
    SessionInfo,
    StoreRoom,
    Target,
    TargetState,
    TargetUsage,
    TrashReach,
)

UP, DOWN, DRAINING, OUT = TargetState.UP, TargetState.DOWN, TargetState.DRAINING, TargetState.OUT
SYNCING = TargetState.SYNCING


def cluster(*states):
    targets = tuple(
        Target(number, b"u" * 16, f"node-{number}", f"tcp:n{number}:1", 1, state, 1000)
        for number, state in enumerate(states, start=1)
    )
    groups = tuple(PlacementGroup(first, 1, (first, first % len(targets) + 1)) for first in range(1, len(targets) + 1))
    return MdsStatus(
        raft=RaftStatus(1, 1, "tcp:m:1", 3, 10, 10, ((1, "tcp:m:1"), (2, "tcp:m:2"))),
        map=ClusterMap(b"c" * 16, 7, (Pool(1, "hot", 2, 1),), targets, groups),
        usage=tuple(TargetUsage(target.id, 1000, 250, 4, 300) for target in targets[:1]),
        sessions=(SessionInfo(9, "host:1:/mnt", 2, 100),),
        inodes=5,
        inline_files=3,
        inline_bytes=30,
        orphans=1,
        garbage_chunks=2,
        counters={"b": 2, "a": 1},
    )


BOTH = {1: True, 2: True}


@pytest.mark.parametrize(
    ("states", "members", "word", "reasons"),
    [
        ((UP, UP, UP), BOTH, "healthy", []),
        ((UP, DRAINING, UP), BOTH, "healthy", []),
        ((UP, DOWN, UP), BOTH, "degraded", ["target 2 on node-2 is down"]),
        (
            (UP, SYNCING, UP),
            BOTH,
            "degraded",
            ["target 2 on node-2 is syncing: its missing chunks are being copied to it"],
        ),
        (
            (UP, UP, UP),
            {1: True, 2: False, 3: True},
            "degraded",
            ["mds 2 does not answer: start it; quorum is lost if one more node fails"],
        ),
        (
            (UP, UP, UP),
            {1: True, 2: False, 3: True, 4: True, 5: True},
            "degraded",
            ["mds 2 does not answer: start it"],
        ),
        (
            (UP, DOWN, DOWN),
            BOTH,
            "broken",
            [
                (
                    "1 of 3 placement groups are unreadable because too few of their targets are up: "
                    "start the chunkservers that are down (node-2, node-3)"
                ),
                "target 2 on node-2 is down",
                "target 3 on node-3 is down",
            ],
        ),
        (
            (UP, OUT, UP),
            BOTH,
            "degraded",
            ["target 2 on node-2 is out: 2 placement groups are moving to other targets"],
        ),
        ((), BOTH, "broken", ["no chunkserver has registered: only small files can be written"]),
    ],
)
def test_health(states, members, word, reasons):
    health = assess(cluster(*states), members)
    assert health.word == word
    assert list(health.reasons) == reasons


def test_what_cannot_be_read_or_stored_comes_first():
    store = StoreRoom(used_bytes=90, bytes_max=100, is_full=True)
    found = msgspec.structs.replace(cluster(UP, DOWN, DOWN), repair=RepairStatus(lost_chunks=6), store=store)
    health = assess(found, {1: True, 2: False})
    starts = ("1 of 3 placement groups", "6 chunks have no readable copy", "the metadata store is full", "mds 2")
    assert [line[: len(start)] for line, start in zip(health.reasons, starts, strict=False)] == list(starts)
    assert "(node-2, node-3)" in health.reasons[1]
    shown = view.of_status(found, as_json(found, BOTH, health, {}), None)["health"]
    assert shown["lines"][: shown["unfolded"]] == list(health.reasons[:2])


def test_lines_of_the_worst_filesystem_come_first():
    seen = {
        "main": Seen({"health": "degraded", "reasons": ["slow"], "risks": [], "notes": []}),
        "kv": Seen.failed("gone"),
    }
    table = SimpleNamespace(percent_of=lambda name: 50, further={})
    assert filesystems.as_json(table, seen)["reasons"] == ["kv: gone", "main: slow"]


@pytest.mark.parametrize("more", [{}, {"is_announced": True}])
def test_only_copy_is_not_promised_to_be_re_replicated(more):
    found = cluster(UP, DOWN, UP)
    single = msgspec.structs.replace(found.map, groups=tuple(PlacementGroup(n, 1, (n,)) for n in (1, 2, 3)))
    found = msgspec.structs.replace(found, map=single, absences=(Absence(2, 90_000, 510_000, **more),))
    assert assess(found, BOTH).reasons[1] == (
        "target 2 on node-2 is down for 90 s: start its chunkserver; "
        "1 placement groups have too few other copies to be re-replicated"
    )


def test_missing_copies_are_told_without_those_of_moves():
    def told(**fields):
        return assess(msgspec.structs.replace(cluster(UP, UP), repair=RepairStatus(**fields)), BOTH).reasons

    last = ("3 copies of chunks are missing and being re-replicated, 2 of them from the last good copy",)
    assert told(missing_chunks=3, last_copies=2) == last
    assert told(missing_chunks=8, moving_chunks=5, last_copies=2) == last
    assert told(missing_chunks=5, moving_chunks=5) == ()


def test_full_metadata_are_told_with_their_remedy():
    def told(**fields):
        return assess(msgspec.structs.replace(cluster(UP, UP), store=StoreRoom(**fields)), BOTH).reasons

    assert told(used_bytes=89, bytes_max=100) == ()
    (filled,) = told(used_bytes=90, bytes_max=100, is_full=True)
    assert "remove files, or raise mds.store_bytes_max" in filled
    (disk,) = told(used_bytes=10, bytes_max=100, disk_free_bytes=5 << 20, is_full=True)
    assert "has 5.0 MiB free: free some space on it" in disk


def test_a_group_of_fragments_is_broken_with_fewer_than_it_takes():
    found = cluster(UP, UP, DOWN, DOWN)
    pools = (Pool(1, "cold", 3, 3, 2),)

    def word(*groups):
        map_ = msgspec.structs.replace(found.map, pools=pools, groups=groups)
        return assess(msgspec.structs.replace(found, map=map_), BOTH).word

    assert word(PlacementGroup(1, 1, (1, 2, 3))) == "degraded"
    assert word(PlacementGroup(1, 1, (1, 3, 4))) == "broken"
    assert word(PlacementGroup(1, 1, (1, 3, 4), (2,), 1, (1,))) == "degraded", "who is leaving has another fragment"
    assert word(PlacementGroup(1, 1, (1, 3, 4), (2,), 1, (0,))) == "broken", "who is leaving has the same one"


def test_readers_do_not_count_for_the_quorum():
    found = cluster(UP, UP, UP)
    found = msgspec.structs.replace(found, raft=msgspec.structs.replace(found.raft, readers=(4, 5, 6, 7)))
    assert list(assess(found, {1: True, 2: False, 3: True, 4: True, 5: True, 6: True, 7: False}).reasons) == [
        "mds 2 does not answer: start it; quorum is lost if one more node fails",
        "mds 7 does not answer: start it, or remove this reader",
    ]


def test_trash_line_says_how_far_back_it_reaches_and_what_was_purged_early():
    def line(*times_s):
        return trash_reach(msgspec.structs.replace(cluster(UP), trash_reach=TrashReach(*(s * 10**9 for s in times_s))))

    assert (line(), line(100)) == ("", f"reaches back to {date(100 * 10**9)}")
    assert line(100, 200).startswith(f"{line(100)}; whole only since {date(200 * 10**9)}: space was short")


def test_json_has_stable_keys():
    found = cluster(UP, UP)
    health = assess(found, BOTH)
    exact = as_json(found, {1: True, 2: False}, health, {})
    assert list(exact) == [
        "health", "reasons", "risks", "notes", "cluster_id", "leader", "leader_address", "term", "applied_index",
        "map_epoch", "members", "readers",
        "pools", "targets", "groups", "sessions", "inodes", "inline_files", "inline_bytes",
        "orphans", "garbage_chunks", "trashed", "trashed_bytes", "trash_reach", "deletions_held", "repair",
        "capacity_bytes", "used_bytes", "counters", "links", "cleartext_networks", "links_left_out", "metadata",
        "tiers", "backups", "snapshots", "off_site_backups", "mirrors", "ports", "metadata_nodes",
    ]  # fmt: skip
    assert exact["members"][1] == {"node": 2, "address": "tcp:m:2", "up": False, "machine": ""}
    assert exact["targets"][0]["used_bytes"] == 250
    assert exact["targets"][1]["used_bytes"] is None
    assert (exact["capacity_bytes"], exact["used_bytes"]) == (2000, 250)
    assert list(exact["counters"]) == ["a", "b"]
    assert as_json(cluster(OUT, UP), BOTH, health, {})["capacity_bytes"] == 1000
    assert as_json(cluster(OUT, UP), BOTH, health, {})["used_bytes"] == 0
    msgspec.json.encode(exact)


@pytest.mark.parametrize(
    ("states", "repair", "line"),
    [
        ((UP, UP, UP), {}, "all copies are present, according to the targets' last reports"),
        ((UP, OUT, UP), {}, "the copies on 1 down or out targets are unavailable"),
        ((UP, DOWN, UP), {}, "the copies on 1 down or out targets are unavailable"),
        (
            (UP, DOWN, UP),
            {"missing_chunks": 3, "missing_bytes": 2048, "moving_chunks": 1, "bytes_per_s": 1024, "eta_s": 3},
            (
                "the copies on 1 down or out targets are unavailable, 3 copies to create (2.0 KiB), "
                "1 of them for rebalancing, 1.0 KiB/s, about 3 s left"
            ),
        ),
        (
            (UP, UP, UP),
            {"groups_moving": 4, "checked_percent": 40},
            "0 copies to create (0 B), 4 groups moving, 40 % of the targets checked, more may be missing",
        ),
    ],
)
def test_the_line_about_redundancy(states, repair, line):
    assert redundancy(msgspec.structs.replace(cluster(*states), repair=RepairStatus(**repair))) == line


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1536, "1.5 KiB"), (200 << 20, "200 MiB"), (3 << 50, "3072 TiB")],
)
def test_sizes_for_people(size_bytes, text):
    assert size(size_bytes) == text


@pytest.mark.parametrize(
    ("later", "word", "seconds"),
    [(cluster(UP), "healthy", 3), (cluster(UP, DOWN), "degraded", 3), (cluster(UP, UP), "healthy", 8)],
)
async def test_a_new_leader_has_time_to_hear_of_each_target(autojump_clock, later, word, seconds):
    """Else an operator who restarts one machine after the other would go on while a disk is still away."""

    async def ask():
        return cluster(UP, UP) if trio.current_time() < 3 else later

    assert assess(await ask_settled(ask), BOTH).word == word
    assert round(trio.current_time()) == seconds


def test_late_mirror_degrades_the_cluster_and_is_not_waited_for():
    current = MirrorStatus("id", "copy", False, b"/runs", "east", b"/runs", 1, 42, False, (), 0, "")
    for mirror, word in ((current, "healthy"), (msgspec.structs.replace(current, is_late=True), "degraded")):
        found = msgspec.structs.replace(cluster(UP, UP), mirrors=(mirror,))
        exact = as_json(found, BOTH, assess(found, BOTH), {})
        assert (exact["health"], exact["mirrors"][0]["lag_s"]) == (word, 42)
        assert mirrors.without_problems([*exact["reasons"], "other"], found.mirrors) == ["other"]
