"""Only the server that registered a target may serve it, as long as its heartbeats arrive.

An operator may bring the disk, and with it the uuid, to another machine. Or several servers have the same object store,
and one takes over. Once no server serves the target, any server that knows the uuid may register it. Until then no
other may register it, or report what it holds.
"""

import errno

import msgspec

from shoalfs.base.certificate import holders_differ
from shoalfs.base.errors import NotAllowed, PosixError
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import TARGET_DOWN_MS
from shoalfs.mds import messages as m
from shoalfs.mds.cluster import map_store
from shoalfs.mds.cluster.map_index import MapIndex
from shoalfs.mds.redundancy.target_table import TargetTable
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import ReadTxn

_UUID_BYTES = 16


def known_target(txn: ReadTxn, command: m.Command) -> m.Target | None:
    """The target that the command registers again, if it does."""
    if command.op != m.Op.REGISTER_TARGET:
        return None
    try:
        uuid = msgspec.msgpack.decode(command.body, type=m.RegisterTarget).uuid
    except msgspec.DecodeError:
        return None  # the state machine refuses it, too
    number = txn.get(keys.target_uuid(uuid)) if len(uuid) == _UUID_BYTES else None
    return records.TARGET.load(txn, keys.target(TargetId(int.from_bytes(number, "big")))) if number else None


def check_registrations(
    txn: ReadTxn, request: m.Mutate, heard: TargetTable, now_ms: int, who: str, revoked: frozenset[str]
) -> None:
    """Raise NotAllowed if ``who``, the sender's proved identity, registers what another server serves.

    ``heard``: the leader's memory. The ``revoked`` identities can send no more heartbeats.
    """
    for command in request.commands:
        target = known_target(txn, command)
        if target is None or target.owner in revoked or not holders_differ(target.owner, who):
            continue
        usage = heard.usage(target.id)
        if usage is not None and usage.failed:  # its server does not serve it
            continue
        if (now_ms - usage.seen_ms if usage else heard.led_ms(now_ms)) <= TARGET_DOWN_MS:
            raise NotAllowed(
                f"target {target.id} is served by {target.node} at {target.address}: stop that server first"
            )


def check_announcements(txn: ReadTxn, request: m.Mutate, who: str) -> None:
    """Raise EPERM if the server ``who`` announces the return of what another server registered, and ENOENT."""
    for command in (one for one in request.commands if one.op == m.Op.EXPECT_TARGET):
        try:
            number = msgspec.msgpack.decode(command.body, type=m.ExpectTarget).target
        except msgspec.DecodeError:
            continue  # the state machine refuses it, too
        if holders_differ((target := map_store.require_target(txn, number)).owner, who):
            raise PosixError(errno.EPERM, f"target {number} was registered by {target.node} at {target.address}")


def check_reports(index: MapIndex, request: m.Heartbeat, who: str) -> None:
    """Raise NotAllowed if ``who`` reports on what another server registered.

    Any server may report on an older epoch.
    """
    for report in request.targets:
        target = index.targets.get(report.target)
        if target is None or target.owner == who:
            continue
        if target.epoch == report.epoch and holders_differ(target.owner, who):
            raise NotAllowed(f"target {target.id} was registered by {target.node} at {target.address}")
