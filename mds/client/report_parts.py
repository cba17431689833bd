"""Divides what a session reports to a new leader into renewals. Pure.

The leader counts every removed file as open until it has the last part, so the parts act like one slow message.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from shoalfs.mds.messages import Renew

PART_INODES_MAX: Final = 8_192  # of each kind; the leader takes them in one step


def parts_of(report: Renew) -> Iterator[Renew]:
    """Yield a report as renewals of bounded size."""
    opens, writes, at = report.opens or (), report.writes, 0
    while (end := at + PART_INODES_MAX) < max(len(opens), len(writes)):
        yield Renew(report.session, opens[at:end], writes[at:end], is_partial=True)
        at = end
    yield replace(report, opens=opens[at:], writes=writes[at:])
