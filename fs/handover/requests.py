"""Requests: applies each request of the kernel once, although the kernel sends it again to a successor.

The metadata service applies a command once for each slot and sequence number of a session, and keeps its outcome. So
before a command leaves, its slot, its sequence number and the kernel's number of the request are recorded. A successor
continues the session, and first learns the outcome of the last command of each slot. When the kernel sends a request
again whose command was applied, that outcome is the reply. A command that failed, or an append that is still to be
linked, has changed nothing that programs see, and is executed again. A call that needs no command has its outcome
recorded together with its step (`fs/handover/steps.py`).

Commits of bytes at an offset, fallocate and clones are executed again as well, as after a lost reply: they say what a
range is to contain.
"""

import errno
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from typing import Final, NamedTuple

import msgspec
import trio

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import SessionId
from shoalfs.fs.data.committer import Committer
from shoalfs.fs.handover.records import Records, Table
from shoalfs.mds.messages import FOOTPRINTS, Command, Inode, Op, Outcome, Progress, Unlinked

RESENT: Final = 1 << 63  # FUSE_UNIQUE_RESEND of linux/fuse.h, in the number of a request
APPEND: Final = 0  # in the place of an operation: the commit of an append, whichever operation that is
_ONCE: Final = frozenset(op for op, footprint in FOOTPRINTS.items() if not footprint.is_repeatable)

_Outcomes = Table[tuple[int, int], bytes | None]


def _is_done(op: int, body: bytes | None) -> bool:
    """Whether a command without an error has done its request. The reply to an inline append decodes as done."""
    return op != APPEND or not body or msgspec.msgpack.decode(body, type=Progress).is_done


class _Sent(NamedTuple):
    """The last command of a slot. ``unique`` 0: no request of the kernel depends on its outcome."""

    seq: int
    unique: int
    op: int


class Request:
    """A request of the kernel in progress. A ``with`` block of it encloses its handler (:meth:`Requests.answering`)."""

    __slots__ = ("_outcomes", "_token", "appends_by", "recorded", "thread", "unique")

    def __init__(self, unique: int, thread: int = 0, outcomes: _Outcomes | None = None) -> None:
        self.unique = unique
        self.thread = thread
        self.appends_by: Committer | None = None  # the committer of the file to which it appends
        self.recorded: list[int] = []  # the operations whose outcomes are kept until the reply
        self._outcomes = outcomes

    def __enter__(self) -> None:
        self._token = _current.set(self)

    def __exit__(self, *_: object) -> None:
        _current.reset(self._token)
        if (outcomes := self._outcomes) is not None:
            outcomes.commit()
            for op in self.recorded:
                outcomes.remove((self.unique, op))


_current: ContextVar[Request | None] = ContextVar("request", default=None)


def current() -> Request:
    """The request for which this task works; one with the number 0 if there is none."""
    return _current.get() or Request(0)


def outside_request() -> Request:
    """Encloses commands that a request only sends on behalf of earlier calls. Their outcomes are not its own."""
    return Request(0)


class Requests:
    """The :class:`~shoalfs.mds.client.ledger.Ledger` of a mount's session. ``is_lost``: the one that was to be
    continued has ended. ``stepped``: by slot, the replies to the predecessor's last batch of steps."""

    def __init__(self, records: Records) -> None:
        self._sessions = Table[int, int](records, "session", int, int)
        self._slots = Table[int, _Sent](records, "slot", int, _Sent)
        # The body of each outcome, until the reply. None: it can no longer be known.
        self._outcomes = _Outcomes(records, "outcome", tuple[int, int], bytes | None)
        self._session = self._sessions.read().get(0, 0)
        self._sent = self._slots.read()
        self._unsettled = dict(self._sent)
        self._inherited = self._outcomes.read()
        for key in [key for key, body in self._inherited.items() if not _is_done(key[1], body)]:
            del self._inherited[key]  # 0.8.0 records these, and its format is that of 0.9.0
            self._outcomes.remove(key)
        self._last_removal = Table[int, tuple[int, int, Inode]](records, "last removal", int, tuple[int, int, Inode])
        for unique, op, inode in self._last_removal.read().values():
            self.inherit(unique, op, msgspec.msgpack.encode(Unlinked(inode)))
            self._last_removal.remove(0)
        self.continued = SessionId(self._session)
        self._lost = Table[int, None](records, "session lost", int, None)  # has a row while ``is_lost``
        self.is_lost = bool(self._lost.read())
        self.stepped: dict[int, bytes] = {}
        self.restored = trio.Event()

    # --- for the session ---------------------------------------------------------------------------------------------

    def opened(self, session: SessionId) -> Mapping[int, int]:
        if session != self._session:
            if self._session and not self.restored.is_set():
                self.is_lost = True
                self._lost.put(0, None)  # or a successor would take the old writes and locks for the new session's
            for sent in self._unsettled.values():
                if (sent.unique, sent.op) not in self._inherited:
                    self.inherit(sent.unique, sent.op, None)
            for slot in self._sent:
                self._slots.remove(slot)
            self._session, self._sent, self._unsettled = session, {}, {}
            self._sessions.put(0, session)
            self._sessions.commit()
        return {slot: sent.seq for slot, sent in self._sent.items()}

    def loss_handled(self) -> None:
        """The records have no writes or locks of the ended session any more."""
        self.is_lost = False
        self._lost.remove(0)

    def settled(self, slot: int, outcome: Outcome) -> None:
        sent = self._unsettled.pop(slot)
        if outcome.code or not _is_done(sent.op, bytes(outcome.body)):
            return
        self.inherit(sent.unique, sent.op, bytes(outcome.body))
        if sent.op == Op.STEPS:
            self.stepped[slot] = bytes(outcome.body)

    def last_sequence(self, slot: int) -> int:
        return self._sent[slot].seq if slot in self._sent else 0

    def inherit(self, unique: int, op: int, body: bytes | None) -> None:
        """A predecessor has applied this for a request that may come again."""
        if unique:
            self._inherited[unique, op] = body
            self._outcomes.put((unique, op), body)

    async def wait_restored(self) -> None:
        if not self.restored.is_set():
            await self.restored.wait()

    def sending(self, session: SessionId, commands: Sequence[Command]) -> None:
        if session != self._session:
            return  # they will be refused
        for command in commands:
            request = Request(0) if command.op == Op.STEPS else current()  # steps are of earlier calls
            op = APPEND if request.appends_by and request.appends_by.is_landing else command.op
            sent = _Sent(command.seq, request.unique if op == APPEND or op in _ONCE else 0, op)
            self._sent[command.slot] = sent
            self._slots.put(command.slot, sent)
        self._slots.commit()

    def answered(self, command: Command, outcome: Outcome) -> None:
        """The outcome is committed with the next command of this slot at the latest; until then the service has it."""
        sent = self._sent.get(command.slot)
        request = current()
        if sent is None or not sent.unique or sent.unique != request.unique or outcome.code:
            return
        if _is_done(sent.op, body := bytes(outcome.body)):
            self.applied(sent.op, body)

    def applied(self, op: int, body: bytes) -> None:
        """Keep this outcome of the current request until its reply."""
        if (request := current()).unique:
            self._outcomes.put((request.unique, op), body)
            request.recorded.append(op)

    def removed_at_once(self, unique: int, op: int, inode: Inode) -> None:
        """As :meth:`applied`, for an unlink or rmdir whose reply is sent before any other such request is handled. Only
        the last of these can come again, so one row is enough."""
        self._last_removal.put(0, (unique, op, inode))

    # --- for the handlers --------------------------------------------------------------------------------------------

    def answering(self, unique: int, thread: int = 0) -> Request:
        """Encloses the handler of a request, and commits what it has recorded. The reply must follow without an await
        or a further commit."""
        return Request(unique & ~RESENT, thread, self._outcomes)

    def was_applied(self, op: int) -> bool:
        """Whether :meth:`applied_before` decides the current request."""
        return bool(self._inherited) and (current().unique, op) in self._inherited

    def applied_before(self, op: int) -> bytes | None:
        """The outcome, if a predecessor has had this operation applied for the current request. Raises PosixError(EIO)
        if that cannot be known."""
        if not self.was_applied(op):
            return None
        request = current()
        request.recorded.append(op)
        body = self._inherited.pop((request.unique, op))
        if body is None:
            raise PosixError(errno.EIO, "the session ended during a takeover: the call may or may not be applied")
        return body

    def forget_inherited(self) -> None:
        """Drop the predecessor's outcomes that are left: it had answered those requests, so none will come again."""
        for key in self._inherited:
            self._outcomes.remove(key)
        self._inherited.clear()
