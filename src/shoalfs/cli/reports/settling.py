"""What `shoal status --wait` waits for in a cluster that the leader already calls healthy."""

from shoalfs.mds.messages import Gaps, MdsStatus, TargetState
from shoalfs.mds.messages.membership import GroupStatus


def unsettled(found: MdsStatus, gaps: Gaps, group: GroupStatus, waited_ms: int, commit_index: int) -> list[str]:
    """The servers that may be down or behind.

    The leader counts a stopped chunkserver as up for some seconds, so each must have reported within ``waited_ms``, the
    time since the wait began. Each voting node must have the log up to ``commit_index``, that of a moment ago.
    """
    heard = {one.target for one in found.usage if one.seen_ms_ago < waited_ms}
    serving = [one for one in found.map.targets if one.state not in (TargetState.DOWN, TargetState.OUT)]
    silent = sorted({one.node for one in serving if one.id not in heard})
    lacking = {*gaps.uncompared, *(target for target, _ in gaps.missing)}
    incomplete = sorted({one.node for one in serving if one.id in lacking})
    voting = found.raft.voting
    behind = [one.node for one in group.followers if one.node in voting and one.match_index < commit_index]
    return [
        *(f"chunkserver {node} has not reported yet" for node in silent),
        *(f"chunkserver {node} is catching up" for node in incomplete),
        *(f"mds {node} is catching up" for node in behind),
    ]
