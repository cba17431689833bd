"""Plans repairs: from a finding and the store to the rows that are to be changed. Pure.

The rules, the most important first:

1. A repair never discards bytes of files to make the rows agree: such contradictions are reported, and an operator
   restores the file from a copy. An inode without a name gets one in /lost+found. An inode whose record is missing gets
   a new one, as long as anything of it is left.
2. What can be counted is counted again. If two rows contradict each other, they are changed to what the other rows say.
3. A repair names all rows that it was planned from, and is refused if one of them has changed
   (:mod:`shoalfs.mds.ops.namespace.apply_repair`). So it can be planned while the filesystem is in use.

Phases: 0 missing inodes and rows that lead nowhere, 1 the tree, 2 inodes without a name, 3 counts and sizes of an
inode, 4 chunks, sessions, quotas and where files count, 5 counters and usage. The check runs again in between, because
one repair may make another one unnecessary: a restored name makes the file reachable.

docs/operations/fsck.md lists the kinds of findings and their repairs.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from shoalfs.base.errors import BadMessage, DamagedRecord
from shoalfs.base.limits import PLANS_MAX
from shoalfs.mds.check import repair_inodes, repair_rows
from shoalfs.mds.check.repair_view import Change, Unread, View, unrepaired
from shoalfs.mds.messages import ApplyRepair, Finding, Plan, PlanRepair, RepairPlans
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.store import keys
from shoalfs.mds.store.bounds import BOUNDS
from shoalfs.mds.store.txn import ReadTxn


@dataclass(frozen=True, slots=True)
class _Way:
    phase: int
    work_out: Callable[[View, Finding], Change]


def _reported(why: str) -> _Way:
    return _Way(0, lambda view, finding: unrepaired(why))


_FROM_COPY: Final = _reported("the correct data is unknown: restore the file from a copy")

WAYS: Final[dict[str, _Way]] = {
    "damaged-record": _reported("in a group, replace the node with `shoal mds join`; with a single node, load a dump"),
    "wrong-inode-number": _Way(0, repair_inodes.number),
    "stray-row": _Way(0, repair_inodes.stray),
    "listing-without-dentry": _Way(0, repair_inodes.listing),
    "dentry-not-listed": _Way(0, repair_inodes.not_listed),
    "dangling-dentry": _Way(1, repair_inodes.dangling),
    "wrong-dentry-type": _Way(1, repair_inodes.entry_type),
    "directory-with-two-names": _Way(1, repair_inodes.two_names),
    "directory-cycle": _Way(1, repair_inodes.cycle),
    "wrong-parent": _Way(1, repair_inodes.parent),
    "unreachable-inode": _Way(2, repair_inodes.unreachable),
    "linked-orphan": _Way(3, repair_inodes.linked_orphan),
    "orphan-not-listed": _Way(3, repair_inodes.orphan),
    "held-not-listed": _Way(3, repair_rows.held),
    "wrong-trash": _Way(3, repair_inodes.trash),
    "wrong-nlink": _Way(3, repair_inodes.nlink),
    "wrong-directory-size": _Way(3, repair_inodes.directory_size),
    "wrong-cookie": _Way(3, repair_inodes.cookies),
    "wrong-used-bytes": _Way(3, repair_inodes.used_bytes),
    "wrong-extent-count": _Way(3, repair_inodes.extent_count),
    "wrong-cut-off": _Way(3, repair_inodes.cut_off),
    "wrong-xattr-bytes": _Way(3, repair_inodes.xattr_bytes),
    "wrong-symlink-size": _Way(3, repair_inodes.symlink_size),
    "bytes-past-size": _Way(3, repair_inodes.size),
    "bad-acl": _Way(3, repair_inodes.access_lists),
    "wrong-realm": _Way(3, repair_inodes.realm_of_names),
    "wrong-grant": _reported("give it again with `shoal client allow`, or withdraw it with `shoal client revoke`"),
    "bytes-of-no-file": _Way(3, repair_inodes.bytes_of_no_file),
    "wrong-links": _Way(4, repair_rows.links),
    "bad-extent": _FROM_COPY,
    "overlapping-extents": _FROM_COPY,
    "inline-and-extents": _FROM_COPY,
    "wrong-chunk-count": _Way(4, repair_rows.chunk_use),
    "wrong-chunk-length": _Way(4, repair_rows.chunk_use),
    "wrong-chunk-hash": _Way(4, repair_rows.chunk_use),
    "chunk-not-counted": _Way(4, repair_rows.chunk_use),
    "used-chunk-is-garbage": _Way(4, repair_rows.used_garbage),
    "wrong-garbage": _Way(4, repair_rows.garbage),
    "wrong-kept-row": _Way(4, repair_rows.kept_row),
    "wrong-nonce": _Way(4, repair_rows.nonce),
    "wrong-chunk-range": _Way(4, repair_rows.chunk_range),
    "wrong-counter": _Way(5, repair_rows.counter),
    "wrong-usage": _Way(5, repair_rows.sums),
    "wrong-quota": _Way(4, repair_rows.quota),
    "more-findings": _reported("the next check reports them"),
}


def plan(txn: ReadTxn, request: PlanRepair) -> Iterator[RepairPlans | None]:
    """Plan the repairs of some findings, in steps: yield None while the work goes on, and the plans last.

    Raises BadMessage if the request is invalid.
    """
    findings = request.findings
    if len(findings) > PLANS_MAX:
        raise BadMessage(f"at most {PLANS_MAX} findings are asked about at a time")
    if any(not 0 <= finding.ino <= keys.U64_MAX for finding in findings):
        raise BadMessage("a finding has an invalid inode number")
    view = View(txn)
    try:
        mended = inodes.load_counters(txn).mended
    except DamagedRecord as error:
        text = f"the counters are missing, and nothing can be changed without them: load a dump ({error})"
        yield RepairPlans(tuple(Plan(text) for _ in findings), True)
        return
    plans: dict[int, Plan] = {}
    while len(plans) < len(findings):
        for number in [number for number in range(len(findings)) if number not in plans]:
            with suppress(Unread):
                plans[number] = _plan(view, findings[number], mended)
            yield None
        if len(plans) == len(findings):
            break
        try:
            yield from view.read()
        except DamagedRecord as error:
            text = f"a record that it depends on is damaged: {error}"
            plans |= {number: Plan(text) for number in range(len(findings)) if number not in plans}
    yield RepairPlans(tuple(plans[number] for number in range(len(findings))), True)


def _plan(view: View, finding: Finding, mended: int) -> Plan:
    """The plan for one finding. Raises Unread."""
    way = WAYS.get(finding.kind)
    if way is None:
        return Plan("this release cannot repair it")
    try:
        change = way.work_out(view, finding)
    except DamagedRecord as error:
        return Plan(f"a record that it depends on is damaged: {error}")
    if not change.is_repair or len(change.seen) > BOUNDS.repaired_max:
        return Plan(change.text if not change.is_repair else "too many rows: restore from a dump")
    repair = ApplyRepair(
        mended,
        tuple(change.seen.items()),
        tuple(change.put.items()),
        tuple(change.delete),
        tuple(change.nameless),
        tuple(change.counters.items()),
        tuple(change.usage),
    )
    return Plan(change.text, way.phase, repair)
