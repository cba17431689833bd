"""The users in a machine's reports of load, and in its shares of limits, if its grant maps their ids. Pure.

Operators see and limit users by the ids that their files have. An id that the grant does not map stays as it is.
"""

from collections.abc import Callable

from msgspec.structs import replace

from shoalfs.mds.messages.jobs import Load, ReportLoad, Shares
from shoalfs.mds.model.access import grants, ids
from shoalfs.mds.store.txn import ReadTxn


def ranges_of(txn: ReadTxn, client_name: str) -> ids.Ranges:
    """Load is not counted by directory, so the first grant that maps a user decides."""
    held = grants.restrictions(txn, client_name) if client_name else None
    return tuple(one for grant in held.grants for one in grant.uids) if held else ()


def stored_report(ranges: ids.Ranges, report: ReportLoad) -> ReportLoad:
    def stored(name: str) -> str:
        return _renamed(name, lambda uid: [_stored(ranges, uid)])[0]

    jobs: dict[str, tuple[int, Load]] = {}
    for name, (uid, load) in report.jobs.items():
        jobs[stored(name)] = _stored(ranges, uid), load.plus(jobs.get(stored(name), (0, Load()))[1])
    return replace(report, jobs=jobs, held_s={stored(name): both for name, both in report.held_s.items()})


def shown_shares(ranges: ids.Ranges, shares: Shares) -> Shares:
    def local(stored: int) -> list[int]:
        """Return the machine's id for a stored one: at most one, so that a client has no more limits than the
        cluster."""
        possible = (*(one.first + stored - one.stored for one in ranges), stored)
        return [uid for uid in possible if _stored(ranges, uid) == stored][:1]

    def shown[T](by_name: dict[str, T]) -> dict[str, T]:
        return {one: value for name, value in by_name.items() for one in _renamed(name, local)}

    return replace(shares, rates=shown(shares.rates), limits=shares.limits and shown(shares.limits))


def _stored(ranges: ids.Ranges, uid: int) -> int:
    return next((one.stored + uid - one.first for one in ranges if one.first <= uid <= one.last), uid)


def _renamed(name: str, convert: Callable[[int], list[int]]) -> list[str]:
    kind, _, number = name.partition(":")
    if kind in ("user", "all") and number.isdecimal() and len(number) <= 10:
        return [f"{kind}:{uid}" for uid in convert(int(number))]
    return [name]
