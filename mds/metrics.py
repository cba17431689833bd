"""The metrics of a metadata node. The leader also has those of the cluster, from what `shoal status` gets."""

from collections.abc import Iterator

from shoalfs.base.metrics.families import Family, counter, gauge, histogram
from shoalfs.mds.backup.periodic import Backups
from shoalfs.mds.client.availability import unreadable_groups
from shoalfs.mds.leader.group_commit import GroupCommit
from shoalfs.mds.leader.service import MdsService
from shoalfs.mds.messages import MdsStatus, MirrorStatus, RepairStatus, SnapshotStatus, StoreRoom, TargetState
from shoalfs.mds.messages.membership import GroupStatus
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.store.lmdb_store import LmdbStore


def of_node(
    raft: RaftNode, store: LmdbStore, batcher: GroupCommit, service: MdsService, backups: Backups
) -> Iterator[Family]:
    group = raft.group_status()
    yield from _of_group(group)
    yield histogram("raft_sync_seconds", "Duration of writing and syncing the log.", raft.syncs)
    yield gauge("mds_queued_commands", "Mutations that wait for a log entry.", batcher.queued)
    yield counter("mds_commands", "Mutations that this node has put into the log.", batcher.commands)
    yield from _of_store(store.room())
    backup = backups.status()
    yield gauge("backup_failing", "1 if the last regular dump of this node failed.", bool(backup.failure))
    yield gauge("backup_timestamp_seconds", "When its newest dump was written; 0: none.", backup.newest_ns / 1e9)
    status = service.status_if_leading()
    if status is None:
        return
    voters = group.members.voters
    yield gauge("raft_voters_missing", "Voting nodes that do not answer the leader.", len(voters - raft.alive()))
    yield from _of_cluster(status)
    yield from service.jobs.metrics()
    yield from _of_snapshots(status.snapshots)
    yield from _of_mirrors(status.mirrors)
    yield from _of_targets(status)
    yield from _of_repair(status.repair)


def _of_group(group: GroupStatus) -> Iterator[Family]:
    yield gauge("raft_is_leader", "1 if this node is the leader.", group.leader == group.node)
    yield gauge("raft_term", "Raft term; it rises with each election.", group.term)
    yield gauge("raft_voters", "Voting nodes of the group.", len(group.members.voters))
    stages = {
        "appended": group.last_index,
        "durable": group.durable_index,
        "committed": group.commit_index,
        "applied": group.applied_index,
    }
    yield gauge("raft_index", "The last log entry that has reached a stage on this node.", stages, "stage")
    lags = {follower.node: group.last_index - follower.match_index for follower in group.followers}
    yield gauge("raft_lag_entries", "Entries of the leader that a follower lacks.", lags, "follower")


def _of_store(room: StoreRoom) -> Iterator[Family]:
    yield gauge("mds_store_used_bytes", "Size of the metadata.", room.used_bytes)
    yield gauge("mds_store_limit_bytes", "The value of mds.store_bytes_max.", room.bytes_max)
    yield gauge("mds_disk_free_bytes", "Free space on the disk of the metadata.", room.disk_free_bytes)
    yield gauge("mds_store_full", "1 if the metadata store or its disk is too full for new data.", room.is_full)


def _of_cluster(status: MdsStatus) -> Iterator[Family]:
    yield gauge("inodes", "Files, directories and other inodes.", status.inodes)
    yield gauge("sessions", "Mounts and other clients.", len(status.sessions))
    yield gauge("leases", "Leases that clients hold.", sum(session.leases for session in status.sessions))
    yield counter("recalls", "Messages of this leader that recalled leases.", status.counters["recalls_sent"])
    yield gauge("garbage_chunks", "Chunks that wait to be deleted.", status.garbage_chunks)
    yield gauge("deletion_held", "1 if the deletion of chunks is suspended.", bool(status.upkeep.deletions_held))
    yield gauge("deletion_delayed", "1 if the mass-deletion limit delays deletion.", bool(status.deletions_delayed))
    unreadable = len(unreadable_groups(status.map))
    yield gauge("groups_unreadable", "Placement groups with too few targets that are up.", unreadable)
    crowded = {entry.pool for entry in status.nearly_full}
    pools = {pool.name: pool.id in crowded for pool in status.map.pools}
    yield gauge("pool_nearly_full", "1 if each group of the pool has a nearly full target.", pools, "pool")
    counted = {usage.pool: usage.parts for usage in status.pool_usage}
    parts = {(pool.name, name): part for pool in status.map.pools for name, part in counted.get(pool.id, {}).items()}
    yield gauge("pool_used_bytes", "Used space of the pool's targets, by what uses it.", parts, "pool", "part")
    compacted_bytes = status.counters.get("compacted_bytes", 0)
    yield counter("compacted_bytes", "Rewritten on the orders of this leader, to compact files.", compacted_bytes)


def _of_snapshots(found: SnapshotStatus) -> Iterator[Family]:
    yield gauge("snapshots", "Snapshots of directories.", found.count)
    yield gauge("snapshots_held_bytes", "Data that only snapshots have, one copy of it.", found.held_bytes)
    yield gauge("snapshot_schedules_missed", "Schedules whose snapshot is late.", found.missed_count)
    yield gauge("off_site_backups_overdue", "Directories whose last backup is too old.", len(found.overdue))
    oldest_ns = min((one.snapshot_ns for one in found.backups), default=0)
    yield gauge("off_site_backup_timestamp_seconds", "The oldest of the last backups; 0: none.", oldest_ns / 1e9)


def _of_mirrors(found: tuple[MirrorStatus, ...]) -> Iterator[Family]:
    """The endpoint shows no paths. A directory that has taken over follows nothing, so it has no lag."""
    labels = ("mirror", "role", "peer")
    mirrors = {(one.id, one.role, one.peer): one for one in found if one.role != "taken_over"}
    lags = {key: one.lag_s for key, one in mirrors.items()}
    yield gauge("mirror_lag_seconds", "Age of the last whole moment that the copy has.", lags, *labels)
    late = {key: one.is_late for key, one in mirrors.items()}
    yield gauge("mirror_late", "1 if the lag is beyond its limit, or a takeover is unfinished.", late, *labels)


def _of_targets(status: MdsStatus) -> Iterator[Family]:
    """Targets that are out hold nothing that counts, so they have a state only."""
    labels = ("target", "node")
    states = {(target.id, target.node, target.state.name.lower()): 1 for target in status.map.targets}
    yield gauge("target_state", "1, with the present state of the target.", states, *labels, "state")
    keys = {target.id: (target.id, target.node) for target in status.map.targets if target.state is not TargetState.OUT}
    usages = [(keys[usage.target], usage) for usage in status.usage if usage.target in keys]
    scrubs = [(keys[scrub.target], scrub.report) for scrub in status.scrubs if scrub.target in keys]
    for name, text, values in (
        ("target_capacity_bytes", "Size of the target.", {key: usage.capacity_bytes for key, usage in usages}),
        ("target_used_bytes", "Used space of the target.", {key: usage.used_bytes for key, usage in usages}),
        (
            "scrub_verified_bytes",
            "Bytes verified in the current or last scrub.",
            {key: one.bytes for key, one in scrubs},
        ),
        (
            "scrub_damaged_chunks",
            "Damaged chunks found in the current or last scrub.",
            {key: one.damaged for key, one in scrubs},
        ),
    ):
        yield gauge(name, text, values, *labels)
    ended = {key: scrub.finished_ns / 1e9 for key, scrub in scrubs if scrub.finished_ns}
    yield gauge("scrub_finished_timestamp_seconds", "End of the last complete scrub.", ended, *labels)
    yield gauge("scrub_period_seconds", "The value of mds.scrub_period_ms.", status.scrub_period_ms / 1000)


def _of_repair(repair: RepairStatus) -> Iterator[Family]:
    missing = repair.missing_chunks - repair.moving_chunks
    yield gauge("repair_missing_chunks", "Copies that have to be created to restore full redundancy.", missing)
    yield gauge("repair_moving_chunks", "Copies that have to be created because data is moving.", repair.moving_chunks)
    yield gauge("repair_remaining_bytes", "Size of all copies that have to be created.", repair.missing_bytes)
    yield gauge("repair_lost_chunks", "Chunks without a readable copy.", repair.lost_chunks)
    yield counter("repair_copied_bytes", "Copied on the orders of this leader.", repair.copied_bytes)
