"""The state machine: applies committed log entries to the store, and returns their outcomes. Deterministic: no clock,
no random numbers.

All entries of one call are one store transaction, which also has the applied index. So after a crash the store is as
after some entry, and the log continues from there. Each command is applied at most once: the same transaction records
its outcome under (session, slot), and a retry returns that.

Refusals are outcomes, too: a request that does not decode, an unknown session, ENOENT. They change nothing but the
recorded outcome. An operation that raises after it has written is a bug, and stops the node.

A damaged record exists on one node only, so in a group it must not become an outcome: the node stops, and is restored
from the others (``stop``). A single node refuses the command and continues (``refuse``).
"""

import enum
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from shoalfs.base.errors import (
    BadMessage,
    DamagedRecord,
    NotAllowed,
    SessionGone,
    ShoalError,
    StaleOperation,
    wire_code,
)
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import ERROR_TEXT_BYTES_MAX, OUTCOME_BYTES_MAX, SLOTS_PER_SESSION
from shoalfs.mds.messages import Command, Op, Outcome
from shoalfs.mds.messages.change_log import Phase
from shoalfs.mds.messages.membership import Members
from shoalfs.mds.model.changes.names import Place, load_state
from shoalfs.mds.model.changes.writer import ChangeWriter
from shoalfs.mds.model.history import recorder
from shoalfs.mds.model.history.coverage import History, all_snapshots
from shoalfs.mds.model.later_fields import decoder_of, encode_reply
from shoalfs.mds.model.mirrors import Copies
from shoalfs.mds.model.store_format import check_format, load_applied
from shoalfs.mds.ops.history import refusals
from shoalfs.mds.ops.log_entry import cluster_version_of, decode_entry
from shoalfs.mds.ops.namespace import read_only
from shoalfs.mds.ops.table import ALWAYS, NEVER, OPERATIONS
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.context import Context, Quotas
from shoalfs.mds.store.records import Applied, Recorded
from shoalfs.mds.store.replay import bounds_of, rules_of
from shoalfs.mds.store.txn import Store
from shoalfs.mds.store.write_batch import KnownMap, WriteBatch

_OPS: Final = {int(op): op for op in Op}
_FEATURES: Final = {int(op): row.feature for op, row in OPERATIONS.items() if row.feature is not None}
_COMMITS: Final = (Op.COMMIT_INLINE, Op.COMMIT_EXTENTS)
_LEAST_STEP_NS: Final = 1_000  # leaves room for mounts, which add a nanosecond for each change
_SET_CHANGE_LOG: Final = int(Op.SET_CHANGE_LOG)


class OnDamage(enum.Enum):
    """What a node does when applying a command meets a damaged record."""

    REFUSE = "refuse"  # answer this command with DamagedRecord, while the node is the only member
    STOP = "stop"  # raise DamagedRecord from ``apply``: the node ends


class _DamagedCommandError(Exception):
    """A command met a damaged record; ``place`` is (index of the entry, position in it)."""

    def __init__(self, place: tuple[int, int], error: DamagedRecord) -> None:
        super().__init__(str(error))
        self.place = place
        self.error = error


class Machine:
    """Applies log entries to a formatted store. Implements :class:`shoalfs.mds.raft.interfaces.StateMachine`."""

    def __init__(self, store: Store, on_damage: OnDamage) -> None:
        self._store = store
        self._on_damage = on_damage
        with store.read() as txn:
            check_format(txn)
            self._applied = load_applied(txn)
            self._members = records.MEMBERS.load(txn, keys.MEMBERS)
            self._format = records.FORMAT.require(txn, keys.FORMAT)
            self.cluster_version = self._format.cluster_version
            self.history = History(all_snapshots(txn))  # as of the last applied entry
            self._logs_changes = load_state(txn).phase is not Phase.OFF
        self._places = dict[InodeId, Place]()
        self._map = KnownMap()
        self.on_progress: Callable[[], None] = lambda: None  # is called often while many rows are applied

    @property
    def applied_index(self) -> int:
        return self._applied.index

    @property
    def members(self) -> Members | None:
        return self._members

    def durable_index(self) -> int:
        return self._store.durable_applied()

    def apply(self, entries: Sequence[tuple[int, int, bytes]], members: Members | None = None) -> list[list[Outcome]]:
        """Apply committed entries, each as (index, term, bytes). Returns for each the outcomes of its commands.

        Raises StorageFailed and, unless damage is refused, DamagedRecord; the store is then as before the call.
        """
        refused: dict[tuple[int, int], DamagedRecord] = {}
        is_alone = members is None and (self._members is None or len(self._members.members) == 1)
        while True:
            # This loop ends: each repetition refuses one more command.
            try:
                return self._apply_all(entries, members, refused)
            except _DamagedCommandError as damaged:
                if self._on_damage is OnDamage.STOP or not is_alone:
                    raise damaged.error from damaged
                place = damaged.place
                assert place not in refused, place
                refused[place] = damaged.error

    def _apply_all(
        self,
        entries: Sequence[tuple[int, int, bytes]],
        members: Members | None,
        refused: Mapping[tuple[int, int], DamagedRecord],
    ) -> list[list[Outcome]]:
        """Apply the entries in one transaction. The commands in ``refused`` get their error instead."""
        applied, made = self._applied, self._format
        outcomes: list[list[Outcome]] = []
        logs_changes, places, self._places = self._logs_changes, self._places, {}  # a failure drops the cache
        known_map, self._map = self._map, KnownMap()  # likewise
        with self._store.write() as txn:
            batch = WriteBatch(txn, self.on_progress, known_map)
            recorder.follow(batch, self.history)
            for index, term, data in entries:
                assert index == applied.index + 1, (index, applied.index)
                now_ns, entry_outcomes = applied.now_ns, []
                if data:
                    entry = decode_entry(data)
                    version = cluster_version_of(data)
                    if version > made.cluster_version:
                        made = msgspec.structs.replace(made, cluster_version=version)
                        records.FORMAT.store(batch, keys.FORMAT, made)
                    now_ns = _time_of(entry.now_ns, now_ns, version)
                    bounds, rules = bounds_of(data[0]), rules_of(made.cluster_version, data[0])
                    for position, (session, command) in enumerate(entry.commands):
                        place = (index, position)
                        if place in refused:
                            entry_outcomes.append(_outcome_of(refused[place]))
                            continue
                        try:
                            batch.between_commands()
                            context = Context(
                                now_ns, session, bounds, entry.is_full, rules,
                                cluster_version=made.cluster_version,
                                changes=ChangeWriter(batch, now_ns, session, places) if logs_changes else None,
                            )  # fmt: skip
                            entry_outcomes.append(_run(batch, context, command))
                            if command.op == _SET_CHANGE_LOG:
                                logs_changes, places = load_state(batch).phase is not Phase.OFF, {}
                        except DamagedRecord as error:
                            raise _DamagedCommandError(place, error) from error
                applied = Applied(index, term, now_ns)
                outcomes.append(entry_outcomes)
            records.APPLIED.store(batch, keys.APPLIED, applied)
            if members is not None:
                records.MEMBERS.store(batch, keys.MEMBERS, members)
            batch.save()
        self._applied, self._format, self.history = applied, made, recorder.history_of(batch)
        self._members, self.cluster_version = members or self._members, made.cluster_version
        self._logs_changes, self._places, self._map = logs_changes, places, known_map
        return outcomes


# --- one command --------------------------------------------------------------------------------------------


def _run(txn: WriteBatch, context: Context, command: Command) -> Outcome:
    """Apply one command and record its outcome, or return that outcome if the command is a retry.

    Raises DamagedRecord.
    """
    session = context.session
    op = None if command.op in context.rules.unknown_operations else _OPS.get(command.op)
    if command.op in _FEATURES and not _FEATURES[command.op].is_in(context.cluster_version):
        op = None
    if session == 0:
        if op is None or OPERATIONS[op].session is ALWAYS:
            return _outcome_of(NotAllowed("this operation needs a session"))
        return _execute(txn, context, op, command.body)
    if not 0 < session <= keys.U64_MAX or txn.get(keys.session(session)) is None:
        return _outcome_of(SessionGone())
    if not 0 <= command.slot < SLOTS_PER_SESSION or not 0 < command.seq <= keys.U64_MAX:
        return _outcome_of(BadMessage("a command has no such slot or sequence number"))
    slot = keys.slot(session, command.slot)
    recorded = records.RECORDED.load(txn, slot)
    if recorded is not None and command.seq <= recorded.seq:
        return _repeated(recorded, command)
    if op is not None and OPERATIONS[op].session is NEVER:
        outcome = _outcome_of(NotAllowed("this operation is not for sessions"))
    else:
        outcome = _execute(txn, context, op, command.body)
    if op is Op.END_SESSION and outcome.code == 0 and txn.get(keys.session(session)) is None:
        return outcome  # the session has no slots any more
    record = records.RECORDED.encode(
        Recorded(command.seq, outcome, op if op and context.rules.recorded_operations else 0)
    )
    assert len(record) <= OUTCOME_BYTES_MAX, (command.op, len(record))
    txn.put(slot, record)
    return outcome


def _repeated(recorded: Recorded, command: Command) -> Outcome:
    """Return the recorded outcome for a retry, or an error if the slot was used for something else.

    The leader acts on an outcome as on one of the command's operation, so no other operation gets it. The exception is
    RESERVE_CHUNKS, on which it does not act: clients send that to learn what became of a slot.
    """
    if command.seq != recorded.seq:
        return _outcome_of(StaleOperation())
    if recorded.op and command.op not in (recorded.op, Op.RESERVE_CHUNKS):
        return _outcome_of(BadMessage("this slot and sequence number were used for another operation"))
    return recorded.outcome


def _execute(txn: WriteBatch, context: Context, op: Op | None, body: msgspec.Raw) -> Outcome:
    """Decode a request and call its operation from `mds/ops/table.py`.

    Returns the reply or the refusal as an outcome.
    """
    if op is None:
        return _outcome_of(BadMessage("there is no such operation"))
    try:
        request: Any = decoder_of(OPERATIONS[op].request, context.cluster_version)(body)
    except msgspec.DecodeError as error:
        return _outcome_of(BadMessage(f"{op.name} does not decode: {error}"))
    writes = txn.writes
    if op in _COMMITS and request.is_promised and context.rules.promised_commits:
        context = msgspec.structs.replace(context, quotas=Quotas.PROMISED, is_full=False)
    try:
        if (copies := Copies.of(txn, context.session)) is not None:
            read_only.check(txn, copies, request)
            quotas = Quotas.PROMISED if copies.is_copier else context.quotas  # SET_MIRROR has checked the pass
            context = msgspec.structs.replace(context, is_copier=copies.is_copier, quotas=quotas)
        if context.is_full and txn.watcher is not None:
            refusals.check_room(txn, request)
        reply: Any = OPERATIONS[op].function(txn, context, request)
    except DamagedRecord:
        raise
    except ShoalError as error:
        outcome = _outcome_of(refusals.explained(request, error))
        assert txn.writes == writes, f"{op.name} wrote before it refused: {outcome.text}"
        return outcome
    if type(context.changes) is ChangeWriter:
        context.changes.replied(request, reply)
        context.changes.save()
    return Outcome(0, "", msgspec.Raw(encode_reply(reply)))


def _time_of(proposed_ns: int, last_ns: int, cluster_version: int) -> int:
    """Return the time of an entry. It rises even while the leader's clock is behind, so that each change shows."""
    if proposed_ns >= last_ns:
        return proposed_ns
    return last_ns + _LEAST_STEP_NS if rules_of(cluster_version).shown_times else last_ns


def _outcome_of(error: ShoalError) -> Outcome:
    return Outcome(wire_code(error), str(error)[: ERROR_TEXT_BYTES_MAX // 4])
