"""WriteLeases: answers the requests for the right to keep changes uncommitted: LEASE_WRITE, LEASE_FREE and CLAIM."""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from shoalfs.base.errors import BadMessage, NotLeader, PosixError
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.limits import (
    CLAIMS_MAX,
    CLOSED_BYTES_MAX,
    FILE_SIZE_BYTES_MAX,
    RANGE_AHEAD_BYTES_MAX,
    RANGE_REPEATS_MAX,
    RANGES_PER_SESSION_MAX,
    RECALLED_ENTRIES_MAX,
)
from shoalfs.base.snapshot_numbers import SNAPSHOTS_NAME, is_shown
from shoalfs.mds import messages as m
from shoalfs.mds.leader.mirror_service import unleasable
from shoalfs.mds.leader.quota_leases import FULL_THROUGH_MS, QuotaLeases
from shoalfs.mds.leader.state import LeaderState
from shoalfs.mds.leases.byte_ranges import ByteRanges
from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.leases.coherence import THROUGH_MS, Coherence
from shoalfs.mds.leases.sharing import Shared
from shoalfs.mds.model import dentry, mirrors, permission
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.usage import has_quotas
from shoalfs.mds.ops.write_set import WriteSet, child_of
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys
from shoalfs.mds.store.txn import BulkTxn, ReadTxn
from shoalfs.transport.rpc.service import Call
from shoalfs.transport.waiting import wait_for

_RESERVED: Final = frozenset({*dentry.DOTS, SNAPSHOTS_NAME})
_RECALLS_MAX: Final = 3  # for one range; then others take it all the time, and the write is committed at once


class WriteLeases:
    """Grants write leases and claims.

    ``lead`` and ``hear`` are those of :class:`~shoalfs.mds.leader.service.MdsService`.
    """

    def __init__(
        self,
        txn: BulkTxn,
        state: LeaderState,
        quotas: QuotaLeases,
        lead: Callable[[], Awaitable[None]],
        hear: Callable[[Call, SessionId], None],
        now_ms: Callable[[], int],
    ) -> None:
        self._txn = txn
        self._state = state
        self._quotas = quotas
        self._lead = lead
        self._hear = hear
        self._now_ms = now_ms

    @property
    def _coherence(self) -> Coherence:
        assert self._state.coherence is not None
        return self._state.coherence

    def leases_partly(self, session: SessionId) -> bool:
        """Whether the session may get partial leases."""
        return bool(session) and not self._state.sessions.in_grace(session)

    def _is_mirrored(self, session: SessionId, ino: InodeId) -> bool:
        return bool(unleasable(self._txn, self._state, session, (ino,)))

    def claim(self, txn: ReadTxn, request: m.Claim) -> m.Claimed:
        session, wanted, sharing = request.session, request.claimed, self._coherence.sharing
        shared = sharing.inodes.get(wanted.parent)
        if shared is None or not isinstance(claims := shared.parts, Claims):
            return m.Claimed(None, is_shared=False)
        for spent in request.spent:
            claims.end(session, spent.serial)
        if not (shared.may_grant(session) and self.leases_partly(session)):
            return m.Claimed(None)
        if self._quotas.refused(txn, session, (wanted.parent,)) or self._is_mirrored(session, wanted.parent):
            return m.Claimed(None)
        directory = _to_create_in(txn, request.who, wanted.parent)
        if directory is None or not self._may_claim(txn, session, directory, wanted):
            return m.Claimed(None)
        sharing.changed(shared, session)  # the name will be changed, so the rights may be leased
        if not sharing.lease_rights(session, directory):
            return m.Claimed(None)
        if not claims.add(session, wanted.serial, wanted.name, self._now_ms()):
            return m.Claimed(None)
        dated, times_ns = self._at_claim(session, directory)
        return m.Claimed(dated, rights_leased=True, has_quotas=has_quotas(txn), times_ns=times_ns)

    def _at_claim(self, session: SessionId, directory: m.Inode) -> tuple[m.Inode, tuple[int, int]]:
        """Return ``directory`` and ``times_ns`` of :class:`Claimed`."""
        shown = self._coherence.sharing.shown(session, directory)
        now_ns = max(self._coherence.sharing.now_ns(), shown.ctime_ns)
        return replace(shown, mtime_ns=now_ns, ctime_ns=now_ns), (shown.mtime_ns, shown.ctime_ns)

    def claim_early(self, txn: ReadTxn, request: m.Lookup, directory: m.Inode) -> m.LookedUp | None:
        """The reply to a lookup that has found no such name, if it gets a claim. That is only while the directory
        is changing: a claim may move its mtime, and a lookup must not move one that a program has set."""
        session, name, coherence = request.session, request.name, self._coherence
        shared = (sharing := coherence.sharing).inodes.get(directory.ino)
        if shared is None or not isinstance(claims := shared.parts, Claims) or not shared.may_grant(session):
            return None
        if name in _RESERVED or coherence.table.blocked(WriteSet({(directory.ino, name)})):
            return None
        if not self.leases_partly(session) or not _may_create(request.who, directory):
            return None
        if (is_limited := has_quotas(txn)) and self._quotas.refused(txn, session, (directory.ino,)):
            return None
        if self._is_mirrored(session, directory.ino) or not sharing.lease_rights(session, directory):
            return None
        if not claims.add(session, request.claim, name, self._now_ms()):
            return None
        sharing.changed(shared, session)
        dated, times_ns = self._at_claim(session, directory)
        reply = m.LookedUp(None, is_shared=True, claimed_in=dated, has_quotas=is_limited, times_ns=times_ns)
        return replace(reply, shares_subdirectories=sharing.shares_subdirectories(directory.ino))

    def _may_claim(self, txn: ReadTxn, session: SessionId, directory: m.Inode, wanted: m.ClaimedName) -> bool:
        """Whether the name is as the session expects, and could become its own without a recall, unless it is claimed.

        A name that exists must lead to an inode whose write lease the session has, and be in no other session's cache:
        the commit of a step that removes it recalls no single name.
        """
        name, table = (directory.ino, wanted.name), self._coherence.table
        try:
            dentry.check_name(wanted.name)
        except PosixError:
            return False
        if wanted.name in _RESERVED or table.blocked(WriteSet({name})):
            return False
        if not wanted.ino:
            return dentry.find(txn, directory, wanted.name) is None
        if child_of(txn, *name) != wanted.ino or table.writer(wanted.ino) != session:
            return False
        single = self._coherence.sharing.inodes[directory.ino].leases.holders_of(wanted.name)
        # failpoint: name_is_uncached
        return {*single, *table.name_holders(txn, name)} <= {session}

    def needs_recall(self, request: Any) -> bool:
        """Whether :meth:`recall_first` has to precede the answer to this read request."""
        if type(request) is m.GetAttr:
            coherence = self._state.coherence
            if request.is_exact and coherence is not None and coherence.sharing.claimers(request.session, request.ino):
                return True
            return request.is_by_handle or request.ends_sharing
        if type(request) is m.Claim and (coherence := self._state.coherence) is not None:
            shared = coherence.sharing.inodes.get(parent := request.claimed.parent)
            return coherence.conflicts.is_contended(parent) if shared is None else not shared.ready.is_set()
        return type(request) is m.LeaseFree and request.recalls

    async def recall_first(self, call: Call, request: Any) -> None:
        await self._lead()
        self._hear(call, request.session)
        if isinstance(request, m.LeaseFree):
            await self._recall_together(request)
        elif isinstance(request, m.Claim):
            directory = _to_create_in(self._txn, request.who, request.claimed.parent)
            if directory is not None:
                await self._coherence.share_directory(request.session, directory.ino)
        elif request.is_by_handle:
            await self._recall_new(request)
        elif request.is_exact:
            await self._coherence.sharing.commit_claims(request.session, request.ino)
        else:
            await self._coherence.settle(request.session, request.ino)
            await self._coherence.sharing.end_directory(request.session, request.ino)

    async def _recall_new(self, request: m.GetAttr) -> None:
        """A file handle leads to an inode without any name, so no directory's lease is recalled on the way."""
        is_stored = not 0 < request.ino <= keys.U64_MAX or self._txn.get(keys.inode(request.ino)) is not None
        creator = None if is_stored else scans.reserver_of(self._txn, request.ino)
        if creator is not None and creator != request.session:
            with self._coherence.needs.waiting(request.session, lambda: (creator,)):
                await self._coherence.recalls.write_back_all(creator)

    async def _recall_together(self, request: m.LeaseFree) -> None:
        """A mount drops the pages of an open file, and the names of a directory, so large ones are spared."""
        session, table, asked = request.session, self._coherence.table, (*request.needed, *request.wanted)
        if len(asked) > m.LEASED_TOGETHER_MAX or self._state.sessions.in_grace(session):
            return
        held = [
            ino for ino in asked if not {table.writer(ino) or session, *table.holders(ino, names=True)} <= {session}
        ]
        some = [inode for ino in held if (inode := self._to_recall(request, ino)) is not None]
        await self._coherence.bulk.recall(session, [one.ino for one in some], [one.ino for one in some if one.is_dir])

    def _to_recall(self, request: m.LeaseFree, ino: InodeId) -> m.Inode | None:
        with suppress(PosixError):
            inode = inodes.load(self._txn, ino)
            is_small = inode.size_bytes <= (RECALLED_ENTRIES_MAX if inode.is_dir else CLOSED_BYTES_MAX)
            is_closed_file = inode.is_file and not self._state.sessions.may_be_open(ino)
            if is_small or (request.is_sweep and (is_closed_file or ino in request.needed)):
                return inode
        return None

    def lease_free(self, txn: ReadTxn, request: m.LeaseFree) -> m.FreeLeased:
        if len(request.needed) + len(request.wanted) > m.LEASED_TOGETHER_MAX:
            raise PosixError(errno.EINVAL, f"at most {m.LEASED_TOGETHER_MAX} write leases are requested together")
        if refused := unleasable(txn, self._state, request.session, (*request.needed, *request.wanted)):
            if not refused.isdisjoint(request.needed):
                return m.FreeLeased((), has_quotas(txn))
            request = replace(request, wanted=tuple(ino for ino in request.wanted if ino not in refused))
        return self._quotas.lease_free(txn, request)

    async def lease_write(self, call: Call, request: m.LeaseWrite, payload: memoryview) -> m.WriteLeased:
        """A file that the session has open, even if it has not reported that before; a directory counts as open from
        now on."""
        await self._lead()
        self._hear(call, request.session)
        session, ino, coherence = request.session, request.ino, self._coherence
        inode, wanted, refusal = self._begin(self._txn, request)
        if refusal is not None:
            return refusal
        if inode.is_file and coherence.may_write_at_once(session, ino):
            return m.WriteLeased(granted=True, has_quotas=has_quotas(self._txn))
        if inode.is_dir and self.leases_partly(session):
            coherence.sharing.before_lease(self._txn, session, inode)
        shared = None if wanted is None else await self._shared_file(coherence, session, ino)
        if shared is None or wanted is None:
            answer = await coherence.lease_write(
                session, ino, directory=inode.is_dir, replaces=request.replaces, appends=request.appends
            )
            if request.appends and (shared := coherence.sharing.inodes.get(ino)) is not None:
                await wait_for(shared.ready)
        else:
            await wait_for(shared.ready)
            for _ in range(_RECALLS_MAX):
                if holders := _in_the_way(shared, session, wanted):
                    await coherence.sharing.wait_for(session, shared, holders)
            answer = self._add_range(shared, session, wanted, self._stored(ino))
        await self._lead()
        if coherence.is_over:
            raise NotLeader  # the leadership that granted the lease has ended
        if request.appends and inode.is_file and shared is not None and self.leases_partly(session):
            inode = inodes.load(self._txn, ino)
            answer = replace(answer, inode=inode, rights_leased=coherence.sharing.lease_rights(session, inode))
        return replace(answer, has_quotas=has_quotas(self._txn))

    def _begin(self, txn: BulkTxn, request: m.LeaseWrite) -> tuple[m.Inode, m.WantedRange | None, m.WriteLeased | None]:
        """Count the inode as open. Returns it, the range if one may be granted, and the reply if quotas or a
        mirror decide."""
        session, ino, wanted = request.session, request.ino, request.wanted
        if wanted is not None and not (0 <= wanted.start_bytes < wanted.end_bytes and wanted.ahead_bytes >= 0):
            raise BadMessage("a range to lease has at least one byte")
        if not self._state.sessions.hold(session, ino):
            raise PosixError(errno.ENFILE, "the session has too many files open")
        inode = inodes.load(self._state.shown(txn), ino)
        if inode.is_file:
            mirrors.check_writable(txn, ino, session)
        if request.only_credit:
            return inode, None, self._quotas.credit(txn, inode)
        if self._is_mirrored(session, ino):
            return inode, None, m.WriteLeased(granted=False, through_ms=THROUGH_MS, has_quotas=has_quotas(txn))
        if inode.is_file and self._quotas.is_full(txn, inode):
            return inode, None, m.WriteLeased(granted=False, through_ms=FULL_THROUGH_MS, has_quotas=True)
        if inode.is_dir and self._quotas.refused(txn, session, (ino,)):
            return inode, None, m.WriteLeased(granted=False, has_quotas=True)
        return inode, wanted if inode.is_file and not is_shown(ino) else None, None

    async def _shared_file(self, coherence: Coherence, session: SessionId, ino: InodeId) -> Shared | None:
        """A file is shared from its second writer on, once its bytes have left the inode for good: a commit to inline
        bytes concerns all of them."""
        if self._state.sessions.in_grace(session):
            return None
        if ino not in coherence.sharing.inodes:
            # Writers that begin together prevent each other's leases, so that none of them ever holds one.
            is_written = coherence.table.writer(ino) not in (None, session) or coherence.table.others_change(
                session, ino
            )
            if not is_written and not coherence.conflicts.is_contended(ino):
                return None
            await coherence.settle(session, ino)
            if coherence.is_over or self._stored(ino).storage is not m.Storage.EXTENTS:
                return None
        return coherence.sharing.share(ino, ByteRanges, session)

    def _add_range(self, shared: Shared, session: SessionId, wanted: m.WantedRange, inode: m.Inode) -> m.WriteLeased:
        ranges, start = shared.parts, wanted.start_bytes
        assert isinstance(ranges, ByteRanges)
        if inode.storage is not m.Storage.EXTENTS:  # a commit to inline bytes concerns all of them
            return m.WriteLeased(granted=False, through_ms=THROUGH_MS)
        self._coherence.sharing.changed(shared, session)
        if wanted.is_first:
            ranges.begin_again(session, wanted.serial)
        is_cached = shared.leases.has_name(m.WHOLE_FILE)  # the commit that follows a refusal recalls that
        if is_cached or ranges.is_full or not shared.may_grant(session) or not self._state.sessions.knows(session):
            return m.WriteLeased(granted=False)
        end = min(wanted.end_bytes + min(wanted.ahead_bytes, RANGE_AHEAD_BYTES_MAX), FILE_SIZE_BYTES_MAX)
        end = ranges.add(session, start, end, wanted.serial)
        if end <= start:
            return m.WriteLeased(granted=False, inode=inode)
        repeats = min(wanted.repeats, RANGE_REPEATS_MAX) if wanted.stride_bytes > end - start else 0
        within = [one for one in wanted.repeated(end, repeats) if one[1] <= FILE_SIZE_BYTES_MAX]
        return m.WriteLeased(granted=False, end_bytes=end, inode=inode, repeats=ranges.add_while_free(session, within))

    def _stored(self, ino: InodeId) -> m.Inode:
        return inodes.load(self._txn, ino)

    def restore(self, txn: ReadTxn, report: m.Renew) -> None:
        """A session that an earlier leader knew reports what it has not committed."""
        session, sharing = report.session, self._coherence.sharing
        self._coherence.restore_writes(session, report.writes)
        for one in report.claims[:CLAIMS_MAX]:
            if _is_kind(txn, one.parent, is_dir=True):
                shared = sharing.share(one.parent, Claims, session, is_needed=True)
                if shared is not None and isinstance(shared.parts, Claims):
                    shared.times.claimed(session, sharing.now_ns())
                    shared.parts.add(session, one.serial, one.name, self._now_ms())
        for leased in report.ranges[: 2 * RANGES_PER_SESSION_MAX]:
            if leased.ino in sharing.inodes or _is_kind(txn, leased.ino, is_dir=False):
                shared = sharing.share(leased.ino, ByteRanges, session, is_needed=True)
                if shared is not None and isinstance(shared.parts, ByteRanges):
                    shared.parts.add(session, leased.start_bytes, leased.end_bytes)


def _in_the_way(shared: Shared, session: SessionId, wanted: m.WantedRange) -> set[SessionId]:
    """The other holders of these bytes, and the session itself while its ranges are being recalled."""
    assert isinstance(shared.parts, ByteRanges)
    others = shared.parts.holders_in([(wanted.start_bytes, wanted.end_bytes)]) - {session}
    return others | {session} if session in shared.recalling else others


def _to_create_in(txn: ReadTxn, who: m.Credentials, parent: InodeId) -> m.Inode | None:
    """The directory, if a CREATE of a free name would succeed."""
    try:
        directory = dentry.search(txn, who, parent)
    except PosixError:
        return None
    return directory if _may_create(who, directory) else None


def _may_create(who: m.Credentials, directory: m.Inode) -> bool:
    inodes.check_credentials(who)
    return directory.nlink > 0 and permission.permits(who, directory, permission.WRITE | permission.EXECUTE)


def _is_kind(txn: ReadTxn, ino: InodeId, *, is_dir: bool) -> bool:
    with suppress(PosixError):
        inode = inodes.load(txn, ino)
        return not is_shown(ino) and (inode.is_dir if is_dir else inode.is_file)
    return False
