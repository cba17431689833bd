"""Log messages for operators about the group: missing founders, members that need a snapshot, wrong clocks."""

import logging
from typing import Final

from shoalfs.base.ids import NodeId
from shoalfs.mds.raft.group_clock import GroupClock
from shoalfs.mds.raft.journal import Journal
from shoalfs.mds.raft.member import RaftMember

log: Final = logging.getLogger("shoal.mds.raft")

PERIOD_SECONDS: Final = 5.0


class Reports:
    """Times are those with which the member is stepped."""

    def __init__(self, member: RaftMember, journal: Journal, clocks: GroupClock, now: float) -> None:
        self._member = member
        self._journal = journal
        self._clocks = clocks
        self._behind: list[NodeId] = []
        self._off: dict[NodeId, int] = {}
        self._next = now + PERIOD_SECONDS

    def look(self, now: float) -> None:
        """Call this often."""
        for remark in self._member.take_remarks():
            log.error("%s", remark)
        if now >= self._next:
            self._next = now + PERIOD_SECONDS
            self._report_missing(now)
            self._report_clocks(now)

    def look_behind(self) -> None:
        """Call this at each tick."""
        behind = self._member.behind()
        if behind == self._behind:
            return
        for peer in set(behind) - set(self._behind):
            log.warning(
                "member %d needs entries up to %d, which the log of node %d no longer has: it needs a snapshot",
                peer,
                self._journal.base_index,
                self._member.node,
            )
        self._behind = behind

    def _report_missing(self, now: float) -> None:
        """Repeated from time to time: a group begins only when all founders are there."""
        for node in self._member.missing_founders(now - PERIOD_SECONDS):
            member = self._member.members.get(node)
            log.warning(
                "waiting for node %d at %s: a new group starts only when all its initial members are up",
                node,
                "?" if member is None else member.peer_address,
            )

    def _report_clocks(self, now: float) -> None:
        """Log the nodes whose clocks are off, or correct again. Only the leader knows all clocks."""
        me, off = self._member.node, dict[NodeId, int]()
        if self._member.is_leader:
            off = self._clocks.off(me, self._member.members.voters - {me}, now)
            for node in self._off.keys() - off.keys():
                log.info("the clock of node %d is correct again", node)
        for node in off.keys() - self._off.keys():
            log.warning(
                "the clock of node %d is %d s %s the group's: have it set by NTP (timedatectl set-ntp true)",
                node,
                abs(off[node]) // 10**9,
                "ahead of" if off[node] > 0 else "behind",
            )
        self._off = off
