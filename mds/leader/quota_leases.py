"""QuotaLeases: keeps write leases on directories away from where a quota is nearly used up.

Under such a lease a mount creates files without asking, and its programs see them succeed. So the leader must be asked
again before it has to refuse one. An account is **tight** if it has less room than one mount can have on its way.

* A directory in a tight one is not leased for writing.
* A lease does not say for which users it will be used. So each reply says which owners of new files have ample room,
  and a mount creates files by itself only for those (`mds/client/ample_owners.py`). A client that ignores this and
  creates something for a tight user or group gets no lease: for BARRED_MS, and beyond that while the account is full.
* Leases that were granted before are recalled when a quota is set, and with the first thing that is made under them.
* Claims in shared directories are refused and recalled in the same way.
* A file in an account with less than FULL_BYTES of room is not leased for writing either. So each write is committed,
  and one that does not fit fails itself.
* Credits (`fs/data/reservation.py`) end when a quota is set. Those of accounts, and the large ones of files, shrink
  with the room, so they have ended when writers reach the limit.
* A removed file has no more room than it will have once it counts again, at its next commit.

What arrives until then is accepted (`mds/model/quota.py`). A new leader finds all of this out again in the same way.
"""

import errno
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from operator import attrgetter
from typing import Final

import msgspec
import trio

from shoalfs.base.errors import DamagedRecord, PosixError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import LARGE_CREDIT_BYTES_MAX, MIB, QUOTA_CREDIT_BYTES
from shoalfs.base.method import Message
from shoalfs.mds import messages as m
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.messages.packed_files import one_of_each_kind
from shoalfs.mds.model import links, quota, usage
from shoalfs.mds.model.inode import is_id, load
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.txn import BulkTxn, ReadTxn

# More than a mount's steps, pending files and closed bytes, in Python and in the native extension.
TIGHT_BYTES: Final = quota.OVERDRAFT_BYTES // 2
TIGHT_FILES: Final = quota.OVERDRAFT_FILES // 2
BARRED_MS: Final = 60_000
FULL_BYTES: Final = 4 * MIB  # a writer that was refused leaves less room than one chunk
FULL_THROUGH_MS: Final = 1_000  # then the mount asks again for the lease of a file in a full account
CREDIT_FILES_MAX: Final = 3_072  # more than a mount's steps; with its pending files less than the overdraft
COMPARED_MAX: Final = 128  # with more quotas of directories, a credit holds for one directory

_OWNERS_MAX: Final = 64  # in one reply
_CLOSED_MAX: Final = 256  # of one RELEASE; the background passes find the others
_RECALLS_S: Final = 2.0  # how long SET_QUOTA waits for them: a dead mount must not make it fail
_ROOM_PER_CREDIT: Final = 4  # the large credits of all sessions together are this part of the room
_MAKING: Final = frozenset({m.Op.CREATE, m.Op.MKDIR, m.Op.SYMLINK, m.Op.MKNOD})
_MAY_MAKE: Final = _MAKING | {m.Op.STEPS}
_COMMITS: Final = frozenset({m.Op.COMMIT_INLINE, m.Op.COMMIT_EXTENTS})
_place_of: Final = attrgetter("parent", "uid", "gid")
_op_of: Final = attrgetter("op")
_code_of: Final = attrgetter("code")


class _Asked(Message, frozen=True):
    """The beginning of the requests of all these."""

    who: m.Credentials
    parent: InodeId


class _Written(Message, frozen=True):
    """The beginning of a commit."""

    ino: InodeId


class _OfFile(Message, frozen=True):
    """The beginning of the outcome of a step that creates a file, or commits its extents."""

    inode: m.Inode


Owners = tuple[tuple[m.Account, bool], ...]
"""As in Mutated."""

_written: Final = msgspec.msgpack.Decoder(_Written).decode
_job_quota: Final = msgspec.msgpack.Decoder(m.SetJobQuota).decode
_account: Final = msgspec.msgpack.Decoder(m.RemoveQuota).decode  # a SetQuota begins in the same way
_asked: Final = msgspec.msgpack.Decoder(_Asked).decode
_entry: Final = msgspec.msgpack.Decoder(m.Entry).decode  # and of their replies
_of_file: Final = msgspec.msgpack.Decoder(_OfFile).decode
_steps: Final = msgspec.msgpack.Decoder(m.Steps).decode
_stepped: Final = msgspec.msgpack.Decoder(m.RawStepped).decode


class _Room:
    """Which accounts are tight in one view of the store, by the keys of their rows ``V``."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._now_ns = time.time_ns()
        self._tight: dict[bytes, bool] = {}

    def has_less(self, key: bytes, size_bytes: int, files: int | None) -> bool:
        limited = usage.quota_of(self._txn, key)
        if limited is None:
            return False
        room_bytes, room_files = quota.room(self._txn, key, limited, self._now_ns)
        has_few_files = room_files is not None and files is not None and room_files < files
        return has_few_files or (room_bytes is not None and room_bytes < size_bytes)

    def is_tight(self, key: bytes) -> bool:
        if key not in self._tight:
            self._tight[key] = self.has_less(key, TIGHT_BYTES, TIGHT_FILES)
        return self._tight[key]

    def credit(self, accounts: Iterable[bytes], sessions: int) -> m.Credit:
        """The part of one session in the room that all these accounts have below their soft limits. It is nothing if
        one of them is tight."""
        size_bytes, files, parts = LARGE_CREDIT_BYTES_MAX, CREDIT_FILES_MAX, _ROOM_PER_CREDIT * max(1, sessions)
        for key in accounts:
            if (limited := usage.quota_of(self._txn, key)) is None:
                continue
            if self.is_tight(key):
                return m.Credit()
            used, limits = usage.load(self._txn, key), limited.limits
            for most in {limits.size_bytes, limits.soft_size_bytes}:
                size_bytes = size_bytes if most is None else min(size_bytes, (most - used.size_bytes) // parts)
            for most in {limits.files, limits.soft_files}:
                files = files if most is None else min(files, (most - used.inodes) // parts)
        return m.Credit(max(0, size_bytes), max(0, files))

    def is_tight_in(self, directory: InodeId) -> bool:
        return any(map(self.is_tight, usage.upwards(self._txn, directory)))


class QuotaLeases:
    """Refuses and recalls write leases near a quota's limit.

    ``txn`` always shows the present state. All methods are for a node that leads.
    """

    def __init__(self, txn: BulkTxn, state: LeaderState, now_ms: Callable[[], int]) -> None:
        self._txn = txn
        self._state = state
        self._now_ms = now_ms
        # For each session the tight users and groups for which it has created something, and when it last did.
        self._barred: dict[SessionId, dict[bytes, int]] = {}

    @property
    def _coherence(self) -> Coherence:
        assert self._state.coherence is not None
        return self._state.coherence

    # --- granting ----------------------------------------------------------------------------------------------------

    def refused(self, txn: ReadTxn, session: SessionId, inos: Iterable[InodeId]) -> set[InodeId]:
        """Return those of the inodes that are directories, and whose write lease the session must not get."""
        if not usage.has_quotas(txn):
            return set()
        directories = _directories(txn, inos)
        room = _Room(txn)
        return directories if self._is_barred(room, session) else set(filter(room.is_tight_in, directories))

    def credit(self, txn: ReadTxn, file: m.Inode) -> m.WriteLeased:
        room_bytes, lasting_bytes = _rooms(txn, file)
        large_bytes = LARGE_CREDIT_BYTES_MAX
        if lasting_bytes is not None:
            large_bytes = min(large_bytes, lasting_bytes // _ROOM_PER_CREDIT // max(1, self._state.sessions.count))
        large_bytes = large_bytes if large_bytes > QUOTA_CREDIT_BYTES else 0
        return m.WriteLeased(False, has_quotas=True, room_bytes=room_bytes, large_credit_bytes=large_bytes)

    def account_credits(self, txn: ReadTxn, request: m.GetCredits) -> m.AccountCredits:
        """Return how much a session may add to a user, a group and a directory without asking. Raises EINVAL.

        With a damaged record there are no credits: the change waits for the leader, which reports it.
        """
        if not all(map(is_id, request.owner or ())):
            raise PosixError(errno.EINVAL, "that is no id of a user or group")
        room, sessions = _Room(txn), self._state.sessions.count

        def of_all(kind: m.AccountKind, most: int) -> m.Credit:
            found = _limited(txn, kind, most + 1)
            return room.credit(found, sessions) if len(found) <= most else m.Credit()

        with suppress(DamagedRecord):
            if request.owner is None:
                user, group = of_all(m.AccountKind.USER, 0), of_all(m.AccountKind.GROUP, 0)
            else:
                user, group = (room.credit((key,), sessions) for key in usage.of_owners(*request.owner))
            above = usage.upwards(txn, request.directory)
            everywhere = of_all(m.AccountKind.DIRECTORY, 0 if request.is_restricted else COMPARED_MAX)
            directory = room.credit(above, sessions) if above else everywhere
            tree = links.quota_tree(txn, request.directory) if above else None
            return m.AccountCredits(user, group, directory, everywhere, tree)
        return m.AccountCredits()

    def is_full(self, txn: ReadTxn, file: m.Inode) -> bool:
        """Whether the file counts in an account that has room for less than FULL_BYTES, and has none reserved."""
        return file.reserved is None and (left_bytes := room_of(txn, file)) is not None and left_bytes < FULL_BYTES

    def lease_free(self, txn: ReadTxn, request: m.LeaseFree) -> m.FreeLeased:
        """As :meth:`Coherence.lease_free`, without what is :meth:`refused`."""
        refused = self.refused(txn, request.session, (*request.needed, *request.wanted))
        granted: tuple[InodeId, ...] = ()
        if refused.isdisjoint(request.needed):
            wanted = tuple(ino for ino in request.wanted if ino not in refused)
            granted = self._coherence.lease_free(m.LeaseFree(request.session, request.needed, wanted)).granted
        return m.FreeLeased(granted, usage.has_quotas(txn))

    def _is_barred(self, room: _Room, session: SessionId) -> bool:
        since_ms = self._now_ms() - BARRED_MS
        left = {
            key: at_ms
            for key, at_ms in self._barred.pop(session, {}).items()
            if (room.is_tight(key) if at_ms > since_ms else room.has_less(key, 1, 1))
        }
        if left:
            self._barred[session] = left
        return bool(left)

    # --- recalling ---------------------------------------------------------------------------------------------------

    def applied(
        self, request: m.Mutate, outcomes: Sequence[m.Outcome], leased: tuple[bool, ...]
    ) -> tuple[tuple[bool, ...], Owners]:
        """Recall the leases under which a session could create more for a tight account, after it has created
        something.

        Returns ``leased`` and ``owners`` of the reply. ``leased`` is False for files that were created in a full
        account: the mount then asks for the write lease before it writes.
        """
        txn, commands, full = self._txn, request.commands, set()
        may_tell = not _MAY_MAKE.isdisjoint(map(_op_of, commands)) or errno.EDQUOT in map(_code_of, outcomes)
        if not may_tell or not may_have_quotas(txn):
            return leased, ()
        owners: Owners = ()
        with suppress(DamagedRecord):  # the next operation that needs the record reports it
            made = set(_made(txn, commands, outcomes))
            self._look_at(txn, request, made)
            owners = _owners(txn, {*made, *_refused(txn, commands, outcomes)}) if request.heeds_owners else ()
            created = [at for at, is_leased in enumerate(leased) if is_leased and commands[at].op == m.Op.CREATE]
            full = {at for at in created if self.is_full(txn, _entry(outcomes[at].body).inode)}
        return tuple(is_leased and at not in full for at, is_leased in enumerate(leased)), owners

    def closed(self, inos: Sequence[InodeId]) -> list[m.Command]:
        """Return the commands that free removed files' room and reserved room, once a session has closed these."""
        if not inos or not scans.held(self._txn, 1, 0):
            return []
        valid = [ino for ino in inos if 0 < ino <= keys.U64_MAX]
        rows = zip(valid, self._txn.get_many(list(map(keys.held, valid))), strict=True)
        closed = (ino for ino, row in rows if row is not None and not self._state.sessions.may_be_open(ino))
        return [m.command_of(m.Op.COUNT_OPEN, m.CountOpen(ino, is_closed=True)) for ino in islice(closed, _CLOSED_MAX)]

    def _look_at(self, txn: ReadTxn, request: m.Mutate, made: set[usage.Attribution]) -> None:
        room, table, session = _Room(txn), self._coherence.table, request.session
        unheeded = () if request.heeds_owners else made
        owners = {key for _, uid, gid in unheeded for key in usage.of_owners(uid, gid) if room.is_tight(key)}
        is_barred_now = not owners.issubset(self._barred.get(session, ()))
        if owners:
            if session not in self._barred:
                self._barred = {one: why for one, why in self._barred.items() if self._state.sessions.knows(one)}
            self._barred.setdefault(session, {}).update(dict.fromkeys(owners, self._now_ms()))
        sharing, is_due = self._coherence.sharing, is_barred_now
        for parent in sharing.inodes.keys() & {ino for ino, _, _ in made}:  # a claimed name can be made again and again
            if session in sharing.inodes[parent].parts.holders(None) and (owners or room.is_tight_in(parent)):
                sharing.recall(sharing.inodes[parent], session, for_quota=True)
                is_due = True
        leased = (ino for ino, _, _ in made if table.writer(ino) == session)
        # This includes the directories that were just made, even if their parent is being recalled for another client.
        if is_due or any(owners or room.is_tight_in(parent) for parent in leased):
            for directory in self._written_directories(txn, session):
                if owners or room.is_tight_in(directory):
                    self._coherence.recall_write(session, directory, for_quota=True)

    def _written_directories(self, txn: ReadTxn, session: SessionId) -> set[InodeId]:
        """Return the directories whose write leases the session has.

        That includes those whose names are not leased yet: one lookup would let the session create files there.
        """
        return _directories(txn, self._coherence.table.written(session))

    async def quotas_set(self, commands: Sequence[m.Command], outcomes: Sequence[m.Outcome]) -> None:
        """Recall the leases that the quotas which these commands have set would not have allowed. With the first quota
        these are all, because mounts learn that there are quotas with their next lease. So they are with a default,
        which may make any account tight. Removing a quota may put a default in its place. Raises DamagedRecord."""
        changed = [
            _account(command.body).account
            for command, outcome in zip(commands, outcomes, strict=True)
            if command.op in (m.Op.SET_QUOTA, m.Op.REMOVE_QUOTA) and not outcome.code
        ]
        changed += [
            m.Account(m.AccountKind.DIRECTORY, _job_quota(command.body).ino)
            for command, outcome in zip(commands, outcomes, strict=True)
            if command.op == m.Op.SET_JOB_QUOTA and not outcome.code
        ]
        accounts = [one for one in changed if usage.quota_of(self._txn, keys.usage(one.kind, one.id)) is not None]
        if not accounts:
            return
        room, coherence = _Room(self._txn), self._coherence
        tight = {one.kind for one in accounts if one.is_default or room.is_tight(keys.usage(one.kind, one.id))}
        is_first = records.COUNTERS.require(self._txn, keys.COUNTERS).quotas <= len(accounts)
        takes_all = is_first or bool(tight - {m.AccountKind.DIRECTORY})
        recalls = [
            coherence.recall_write(session, directory, for_quota=True).answered
            for session in (coherence.table.sessions() if takes_all or tight else ())
            for directory in self._written_directories(self._txn, session)
            if takes_all or room.is_tight_in(directory)
        ]
        with trio.move_on_after(_RECALLS_S):
            async with trio.open_nursery() as nursery:
                for session in self._state.sessions.live():
                    nursery.start_soon(coherence.recalls.end_credits, session)
                for recalled in recalls:
                    await recalled.wait()


def _limited(txn: ReadTxn, kind: m.AccountKind, most: int) -> list[bytes]:
    """The keys of the first accounts of this kind with a quota of their own. A default counts as one."""
    first, end = (keys.quota_beside(keys.usage(one, 0)) for one in (kind, kind + 1))
    return [keys.usage(*keys.account_of(key)) for key, _ in islice(txn.range(first, end), most)]


def may_have_quotas(txn: ReadTxn) -> bool:
    """Whether any quota is set; True if that record is damaged, for a request that must succeed even then."""
    try:
        return usage.has_quotas(txn)
    except DamagedRecord:
        return True


def with_quotas(txn: ReadTxn, room: m.Room) -> m.Room:
    """Add to the reply to a renewal which kinds of quotas there are."""
    if not may_have_quotas(txn):
        return room
    try:
        has_trees, *of_owners = (bool(_limited(txn, kind, 1)) for kind in m.AccountKind)
    except DamagedRecord:
        has_trees, of_owners = True, [True]
    return msgspec.structs.replace(room, has_quotas=True, has_quota_trees=has_trees, limits_owners=any(of_owners))


def room_of(txn: ReadTxn, file: m.Inode) -> int | None:
    """Return by how much the file's accounts let it grow now. None: none has a limit."""
    return _rooms(txn, file)[0]


def _rooms(txn: ReadTxn, file: m.Inode) -> tuple[int | None, int | None]:
    """Return by how much the file's accounts let it grow: now, and after any grace period. None: none has a limit."""
    if not usage.has_quotas(txn):
        return None, None
    grown, present, lasting = msgspec.structs.replace(file, used_bytes=file.used_bytes + 1), [], []
    try:
        if not file.nlink:
            grown = msgspec.structs.replace(grown, is_held=True)
        for key, (more_bytes, _, _) in usage.limited_shifts(txn, file, grown).items():
            own_bytes = more_bytes - 1  # of a removed file that does not count yet
            if (limited := usage.quota_of(txn, key)) is None:
                continue
            if (room_bytes := quota.room(txn, key, limited, time.time_ns())[0]) is not None:
                present.append(max(0, room_bytes - own_bytes))
            if (soft_bytes := limited.limits.soft_size_bytes) is not None:
                lasting.append(max(0, soft_bytes - usage.load(txn, key).size_bytes - own_bytes))
    except DamagedRecord:  # the write waits for its commit, which reports it
        return 0, 0
    return min(present, default=None), min(present + lasting, default=None)


def _directories(txn: ReadTxn, inos: Iterable[InodeId]) -> set[InodeId]:
    found = (records.INODE.load(txn, keys.inode(ino)) for ino in inos if 0 < ino <= keys.U64_MAX)
    return {inode.ino for inode in found if inode is not None and inode.is_dir}


def _made(txn: BulkTxn, commands: Sequence[m.Command], outcomes: Sequence[m.Outcome]) -> Iterator[usage.Attribution]:
    """Directory, owner and group of what the commands have made. For a create that a quota has refused: of what it
    would have made."""
    if inos := _samples(commands, outcomes):
        yield from _places(txn, inos)
        return
    for command, outcome in zip(commands, outcomes, strict=True):
        if command.op in _MAKING and not outcome.code:
            inode = _entry(outcome.body).inode
            yield inode.parent, inode.uid, inode.gid
        elif command.op in _MAKING and outcome.code == errno.EDQUOT:
            with suppress(msgspec.DecodeError):  # a repetition gets the first outcome, whatever its request is
                asked = _asked(command.body)
                if is_id(asked.who.uid) and is_id(asked.who.gid):
                    yield asked.parent, asked.who.uid, asked.who.gid
        elif command.op == m.Op.STEPS and not outcome.code:
            stepped = _stepped(outcome.body)
            yield from _places(txn, [ino for ino, _ in stepped.made])
            if stepped.removed:  # temporary files have lost their names already
                yield from (_place_of(_of_file(body).inode) for body in stepped.with_files())


def _samples(commands: Sequence[m.Command], outcomes: Sequence[m.Outcome]) -> list[InodeId]:
    """One new file of each kind, if the commands have only packed files. Another step might move some of them."""
    inos = list[InodeId]()
    for command, outcome in zip(commands, outcomes, strict=True):
        try:
            steps = _steps(command.body).steps if command.op == m.Op.STEPS and not outcome.code else ()
        except msgspec.DecodeError:  # a repetition gets the first outcome, whatever its request is
            return []
        if not steps or any(step.op != m.NEW_FILES for step in steps):
            return []
        made = set(_stepped(outcome.body).changed)
        inos += made.intersection(chain.from_iterable(map(one_of_each_kind, steps)))
    return inos


def _places(txn: BulkTxn, inos: Iterable[InodeId]) -> Iterator[usage.Attribution]:
    return map(_place_of, filter(None, records.INODE.decode_intact(txn.get_many(keys.inodes(inos)))))


def _refused(txn: ReadTxn, commands: Sequence[m.Command], outcomes: Sequence[m.Outcome]) -> Iterator[usage.Attribution]:
    """As :func:`_made`, of the files whose commits a quota has refused."""
    for command, outcome in zip(commands, outcomes, strict=True):
        if command.op in _COMMITS and outcome.code == errno.EDQUOT:
            with suppress(msgspec.DecodeError, PosixError):
                yield _place_of(load(txn, _written(command.body).ino))


def _owners(txn: ReadTxn, places: Iterable[usage.Attribution]) -> Owners:
    """Which owners and groups of these files have ample room. The tight ones come first, if there are too many."""
    room, owners = _Room(txn), {key for _, uid, gid in places for key in usage.of_owners(uid, gid)}
    found = sorted((not room.is_tight(key), key) for key in owners)
    accounts = ((keys.account_of(key), is_ample) for is_ample, key in found[:_OWNERS_MAX])
    return tuple([(m.Account(m.AccountKind(kind), number), is_ample) for (kind, number), is_ample in accounts])
