"""What the leader does with each request of a restricted client, before it is carried out. Pure.

A rule returns the request to carry out, which may be a part of the one that came, or has its ids mapped. Or it returns
the reply, as :class:`Answered`, or raises the refusal. A method without a rule is refused.
"""

import errno
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from shoalfs.base.errors import PosixError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, READS_NOTED_MAX, STATFS_ABOVE_MAX, TIME_NS_MAX
from shoalfs.base.method import AnyMethod, Message
from shoalfs.base.snapshot_numbers import original
from shoalfs.mds import messages as m
from shoalfs.mds.grants import above
from shoalfs.mds.grants.reach import Reach
from shoalfs.mds.messages.change_log import READ_ARRIVALS, READ_CHANGE_LOG, ReadArrivals, ReadChangeLog
from shoalfs.mds.messages.grants import NOBODY, Grant
from shoalfs.mds.messages.insight import GET_CONTENTION, GetContention
from shoalfs.mds.messages.jobs import REPORT_LOAD
from shoalfs.mds.messages.membership import WHO_LEADS
from shoalfs.mds.messages.protection import GET_PROTECTION
from shoalfs.mds.messages.space import GET_ROOM, MAKE_ROOM, RESERVE_ROOM, Reserve
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model.access import ids
from shoalfs.mds.model.permission import EXECUTE, READ, WRITE
from shoalfs.mds.query.reads import LOOKUP_BATCH_MAX

_NO_INODE: Final = InodeId(0)
_ALLOWED: Final = m.Credentials(NOBODY, NOBODY, is_checked=True)


class Answered(NamedTuple):
    reply: Message


def subject_of(request: object) -> InodeId | None:
    """The inode by whose stored names or rights the request's rule may answer it."""
    if isinstance(request, m.LookupMany):
        return request.items[0][0] if request.items else None
    if isinstance(request, m.Lookup):
        return request.parent
    return request.ino if isinstance(request, m.ReadDir | m.Open) else None


def deciding_inodes(reach: Reach, subject: InodeId) -> list[InodeId]:
    """Another session can change a rule's decision about ``subject`` by a step only if it has the write leases of that
    and of one of these. The rights of a covered directory need none: a mount gets them by a request that waits, before
    it loads the names for its cache."""
    if (inode := reach.find(subject)) is None:
        return []
    if (grant := reach.covering(inode)) is None:
        return above.ways(reach, subject)
    return [subject] if grant.maps_ids and inode.is_file else []


def _as_caller(reach: Reach, ino: InodeId, request: Any, *, writes: bool = False, needs: int = 0) -> Any:
    grant = reach.require(ino, writes=writes, needs=needs)
    if grant.maps_ids and hasattr(request, "who"):
        return replace(request, who=ids.caller(grant, request.who))
    return request


def _covered(reach: Reach, request: Any) -> Any:
    return _as_caller(reach, request.ino, request)


def _is_for_cache(reach: Reach, grant: Grant, who: m.Credentials) -> bool:
    """Whether names are read for all users of the machine."""
    return grant.maps_ids and reach.predicts and who == m.MOUNT_CREDENTIALS


def _covered_or_above(reach: Reach, request: above.Request) -> Any:
    inode = inodes.load(reach.txn, request.parent if isinstance(request, m.Lookup) else request.ino)
    if (grant := reach.covering(inode)) is None:
        return Answered(above.answer(reach, inode, request))
    if isinstance(request, m.Lookup | m.GetAttr) and request.with_content:  # FETCH_FILES has the checks and permits
        request = replace(request, with_content=False)
    if isinstance(request, m.Lookup) and request.claim:
        may_claim = reach.may_step and reach.may_write(inode.ino) and not _is_for_cache(reach, grant, request.who)
        request = request if may_claim and reach.may_lease(inode) else replace(request, claim=0)
    goes_up = isinstance(request, m.Lookup) and request.name == b".." and inode.is_dir
    if goes_up and (parent := above.parent_of(reach, inode)) is not None:
        return Answered(parent)
    if isinstance(request, m.Lookup | m.ReadDir) and _is_for_cache(reach, grant, request.who):
        if not ids.some_user_may(grant, inode, EXECUTE if isinstance(request, m.Lookup) else READ):
            raise PosixError(errno.EACCES)
        return replace(request, who=_ALLOWED)
    return _as_caller(reach, inode.ino, request, writes=isinstance(request, m.Access) and bool(request.mask & WRITE))


def _lookup_many(reach: Reach, request: m.LookupMany) -> Any:
    """A reply may be shorter than its request. So this keeps the first names that one grant covers, or else answers
    the first one alone."""
    if not request.items:
        return request
    grant = reach.covering(reach.find(request.items[0][0]))
    grants = {request.items[0][0]: grant}

    def is_plain(item: tuple[InodeId, bytes]) -> bool:
        if item[0] not in grants:
            grants[item[0]] = reach.covering(reach.find(item[0]))
        return grants[item[0]] is grant and (item[1] != b".." or original(item[0]) not in reach.restricted.by_root)

    plain = tuple(takewhile(is_plain, request.items[:LOOKUP_BATCH_MAX])) if grant is not None else ()
    if grant is not None and plain:
        if grant.maps_ids:  # inline bytes come with an OPEN, which checks permissions
            return replace(request, items=plain, who=ids.caller(grant, request.who), want_data=False)
        return replace(request, items=plain)
    try:
        single = _covered_or_above(reach, m.Lookup(request.who, *request.items[0]))
    except PosixError as error:
        return Answered(m.FoundMany((m.Found(error.errno),)))
    if isinstance(single, Answered):
        assert isinstance(single.reply, m.LookedUp)
        return Answered(m.FoundMany((m.Found(0, single.reply.inode),)))
    return replace(request, items=request.items[:1], who=single.who)


def _getxattr_many(reach: Reach, request: m.GetXattrMany) -> Any:
    """As :func:`_lookup_many`."""
    if not request.inos:
        return request
    grant = reach.covering(reach.find(request.inos[0]))
    if grant is None:
        return Answered(m.XattrValues((m.XattrFound(errno.EACCES),)))
    inos = tuple(takewhile(lambda ino: reach.covering(reach.find(ino)) is grant, request.inos[:FETCH_BATCH_MAX]))
    return _as_caller(reach, inos[0], replace(request, inos=inos))


def _fetch_files(reach: Reach, request: m.FetchFiles) -> m.FetchFiles:
    """The reply makes the client request the others by themselves."""

    def kept(ino: InodeId) -> InodeId:
        inode = reach.find(ino)
        return ino if inode is not None and reach.covering(inode) and reach.may_lease(inode) else _NO_INODE

    return replace(request, inos=tuple(map(kept, request.inos[:FETCH_BATCH_MAX])))


def _readdir_many(reach: Reach, request: m.ReadDirMany) -> m.ReadDirMany:
    """Where ids are mapped, the credentials are right for one grant only: that of the first directory."""
    inos = request.inos[: m.LISTED_TOGETHER_MAX]
    directories = [reach.find(ino) for ino in inos]
    grants = [reach.covering(one) for one in directories]
    if reach.restricted.maps_ids and grants:
        first = grants[0]
        grants = [grant if grant is first else None for grant in grants]
        if first is not None and _is_for_cache(reach, first, request.who):
            pairs = zip(grants, directories, strict=True)
            grants = [grant if grant and one and ids.some_user_may(grant, one, READ) else None for grant, one in pairs]
            request = replace(request, who=_ALLOWED)
        elif first is not None and first.maps_ids:
            request = replace(request, who=ids.caller(first, request.who))
    return replace(request, inos=tuple(ino if grant else _NO_INODE for ino, grant in zip(inos, grants, strict=True)))


def _open(reach: Reach, request: m.Open) -> Any:
    """The reply has the inline bytes, however the file is opened."""
    request = _as_caller(reach, request.ino, request, writes=request.write, needs=READ)
    if request.write:
        reach.require(request.ino, needs=WRITE)
    return request


def _get_extents(reach: Reach, request: m.GetExtents) -> Any:
    return _as_caller(reach, request.ino, request, needs=READ)


def _lease_write(reach: Reach, request: m.LeaseWrite) -> Any:
    """Check a request for a write lease.

    With a directory's lease a mount creates files by itself, and so decides on permissions and owners.
    """
    reach.require(request.ino)
    if not inodes.load(reach.txn, request.ino).is_file and not (reach.may_step and reach.may_write(request.ino)):
        return Answered(m.WriteLeased(granted=False))
    return _as_caller(reach, request.ino, request, writes=True, needs=WRITE)


def _reserve(reach: Reach, request: Reserve) -> Any:
    return _as_caller(reach, request.ino, request, writes=True, needs=WRITE)


def _lease_free(reach: Reach, request: m.LeaseFree) -> Any:
    is_too_long = len(request.needed) + len(request.wanted) > m.LEASED_TOGETHER_MAX
    may_change = partial(reach.may_write, or_rename=True)
    if is_too_long or not reach.may_step or not all(map(may_change, request.needed)):
        return Answered(m.FreeLeased(()))
    return replace(request, wanted=tuple(filter(may_change, request.wanted)))


def _claim(reach: Reach, request: m.Claim) -> Any:
    """As for a directory's lease."""
    if not reach.may_step or not reach.may_write(request.claimed.parent):
        return Answered(m.Claimed(None, is_shared=False))
    return _as_caller(reach, request.claimed.parent, request)


def _renew(reach: Reach, request: m.Renew) -> m.Renew:
    """What a session reports to a new leader."""
    if request.opens is None:
        return request
    opens = (ino for ino in request.opens if reach.covering(reach.find(ino)) or reach.is_unborn(request.session, ino))
    may_change = partial(reach.may_write, or_rename=True)
    writes = (ino for ino in request.writes if may_change(ino) or reach.is_unborn(request.session, ino))
    claims = (one for one in request.claims if reach.may_write(one.parent))
    files = set(filter(reach.may_write, {one.ino for one in request.ranges}))
    ranges = (one for one in request.ranges if one.ino in files)
    return replace(request, opens=tuple(opens), writes=tuple(writes), claims=tuple(claims), ranges=tuple(ranges))


def _may_lock(reach: Reach, request: m.SetLock | m.GetLock | m.ReclaimLocks, lock: m.Lock) -> bool:
    if lock.kind == m.LockKind.UNLOCK and isinstance(request, m.SetLock):
        return True  # of its own locks only
    return reach.covering(reach.find(lock.ino)) is not None or reach.is_unborn(request.session, lock.ino)


def _lock(reach: Reach, request: m.SetLock | m.GetLock) -> Any:
    if not _may_lock(reach, request, request.lock):
        raise reach.refusal()
    return request


def _reclaim_locks(reach: Reach, request: m.ReclaimLocks) -> m.ReclaimLocks:
    return replace(request, locks=tuple(lock for lock in request.locks if _may_lock(reach, request, lock)))


def _note_reads(reach: Reach, request: m.NoteReads) -> m.NoteReads:
    """Keep only the reads whose access times this client may set.

    Under a read-only grant access times stay, as on a read-only filesystem. In a cache directory they decide what is
    evicted, so there such a client may move them to the present. It reports the uses of files that can expire, too.
    """

    def counts(read: m.ReadFile) -> bool:
        inode = reach.find(read.ino)
        if inode is None or (grant := reach.covering(inode)) is None:
            return False
        return not grant.read_only or (inode.in_cache and read.at_ns == TIME_NS_MAX)

    used = tuple(ino for ino in request.used[:READS_NOTED_MAX] if reach.covering(reach.find(ino)))
    return replace(request, reads=tuple(filter(counts, request.reads[:READS_NOTED_MAX])), used=used)


def _statfs(reach: Reach, request: m.StatFs) -> m.StatFs:
    covered = (ino for ino in (request.ino, *request.above[:STATFS_ABOVE_MAX]) if reach.covering(reach.find(ino)))
    return replace(request, ino=next(covered, _NO_INODE), above=())


def _get_usage(reach: Reach, request: m.GetUsage) -> Any:
    """Check a request for usage. Only a directory's is allowed: that of a user or group is of the whole filesystem."""
    if request.account.kind is not m.AccountKind.DIRECTORY:
        raise reach.refusal()
    return _as_caller(reach, InodeId(request.account.id), request)


def _get_credits(reach: Reach, request: m.GetCredits) -> Any:
    """A credit shows how much room there is. Without mapped ids a client learns that of any owner by making a file."""
    if not reach.may_write(request.directory):
        return Answered(m.AccountCredits())
    return replace(request, owner=None if reach.restricted.maps_ids else request.owner, is_restricted=True)


def _read_change_log(reach: Reach, request: ReadChangeLog | ReadArrivals) -> Any:
    """Where ids are mapped, the credentials are right for one grant only."""
    root = reach.require(request.ino).root
    others = tuple(reach.restricted.by_root.keys() - {root}) if reach.restricted.maps_ids else ()
    if isinstance(request, ReadChangeLog):
        request = replace(request, within=root)
    return _as_caller(reach, request.ino, replace(request, outside=others))


def _list_own_trash(reach: Reach, request: m.ListOwnTrash) -> Any:
    """Check a request to list the trash.

    Only what could be restored under the directory's grant is listed. The client filters by user, in its own ids.
    """
    root = reach.require(request.ino, writes=True).root
    grants = (root, *(reach.restricted.by_root.keys() - {root}))
    return _as_caller(reach, request.ino, replace(request, query=replace(request.query, uid=None), grants=grants))


def _own_snapshots(reach: Reach, request: m.UserRequest) -> Any:
    grant = reach.require(request.ino)
    top = request.top if reach.covering(reach.find(request.top)) is grant else grant.root
    request = replace(request, top=top, outside=tuple(reach.restricted.by_root.keys() - {grant.root}))
    return _as_caller(reach, request.ino, request, writes=request.take is not None or bool(request.remove))


def _covered_ones(reach: Reach, request: m.CountReads | m.InodeList | GetContention) -> Any:
    if len(request.inos) > m.INODES_LISTED_MAX:
        return request  # it is refused for that
    return replace(request, inos=tuple(ino for ino in request.inos if reach.covering(reach.find(ino))))


RULES: Final[dict[AnyMethod, Callable[[Reach, Any], Any]]] = {
    **dict.fromkeys((m.LOOKUP, m.GETATTR, m.READDIR, m.ACCESS, m.GETXATTR, m.LISTXATTR), _covered_or_above),
    m.READLINK: _covered,
    m.GET_SCRATCH: _covered,
    GET_PROTECTION: _covered,
    m.LOOKUP_MANY: _lookup_many,
    m.GETXATTR_MANY: _getxattr_many,
    m.FETCH_FILES: _fetch_files,
    m.READDIR_MANY: _readdir_many,
    m.OPEN: _open,
    m.GET_EXTENTS: _get_extents,
    m.LEASE_WRITE: _lease_write,
    RESERVE_ROOM: _reserve,
    m.LEASE_FREE: _lease_free,
    m.CLAIM: _claim,
    m.RENEW: _renew,
    m.SET_LOCK: _lock,
    m.GET_LOCK: _lock,
    m.RECLAIM_LOCKS: _reclaim_locks,
    m.NOTE_READS: _note_reads,
    m.STATFS: _statfs,
    m.GET_USAGE: _get_usage,
    m.GET_CREDITS: _get_credits,
    m.LIST_OWN_TRASH: _list_own_trash,
    m.OWN_SNAPSHOTS: _own_snapshots,
    m.COUNT_READS: _covered_ones,
    m.FIND_WRITTEN: _covered_ones,
    GET_CONTENTION: _covered_ones,
    READ_ARRIVALS: _read_change_log,
    READ_CHANGE_LOG: _read_change_log,
}
"""For MUTATE see :mod:`shoalfs.mds.grants.commands`."""

FOR_ALL: Final = frozenset(
    {WHO_LEADS, m.GET_MAP, m.RELEASE, m.CANCEL_LOCK, m.REPORT_REPLICAS, REPORT_LOAD, MAKE_ROOM, GET_ROOM}
)
"""These requests reveal nothing about files, and change only the session's own state. A reported replica is
verified, and so is a lack of space."""
