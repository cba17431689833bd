"""Browsing: what the page asks the leader only when it is looked at: directories, data sets, snapshots and the like."""

import errno
import os
import time
from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote

import msgspec
import trio

from shoalfs.base.errors import PosixError, ShoalError, UnknownMethod
from shoalfs.base.ids import ROOT_INODE, InodeId, SessionId
from shoalfs.base.method import Method, Nothing
from shoalfs.cli.commands.quotas import quota as quotas
from shoalfs.cli.commands.quotas.accounts import Order
from shoalfs.cli.commands.quotas.owners import Ranking
from shoalfs.cli.commands.snapshots.snapshot import as_row
from shoalfs.cli.profile import verdict
from shoalfs.cli.ui.budget import ENTRY_S, REQUEST_S, Allowance
from shoalfs.cli.ui.view import Row
from shoalfs.datasets import catalog
from shoalfs.fs.base.profile import Profile
from shoalfs.host.connection import Operator
from shoalfs.host.mountinfo import Mount
from shoalfs.mds import messages as m
from shoalfs.mds.client.inode_path import find_path
from shoalfs.mds.messages import insight
from shoalfs.tiers.policy import POLICY_XATTR, Policy

PAGES_MAX: Final = 20  # of one directory
SHOWN_MAX: Final = 100  # entries, the largest
_DATASETS_MAX: Final = 30
_QUOTAS_MAX: Final = 10  # the leader is asked for the path of each
_OPENED_MAX: Final = 8  # subdirectories of which the first page is read, too
_SHOWN_INSIDE_MAX: Final = 24


class Browsing:
    """Fetches from the leader what the page shows on demand. All methods raise ShoalError."""

    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._allowance = Allowance()

    async def directory(self, path: bytes) -> Row:
        """Return a directory's largest entries, and theirs. Its sums are complete also if not all entries were read.

        For a path that is no directory, the row has only ``path`` and ``refusal``.
        """
        try:
            return await self._directory(path)
        except PosixError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE):
                raise
            why = "is not a directory" if error.errno == errno.ENOTDIR else "does not exist"
            return {"path": os.fsdecode(path), "refusal": why}

    async def _directory(self, path: bytes) -> Row:
        inode = (await self._call(m.RESOLVE, m.ResolvePath(path))).inode
        self._allowance.spend(ENTRY_S * path.count(b"/"))
        itself, entries, is_complete = await self._list(inode.ino, PAGES_MAX)
        policies = set((await self._call(m.LISTXATTR, m.ListXattr(m.ROOT_CREDENTIALS, ROOT_INODE))).names)
        rows = [_row(entry) | {"policy": await self._policy(entry, policies)} for entry in entries[:SHOWN_MAX]]
        for row, entry in zip(rows[:_OPENED_MAX], entries, strict=False):
            if entry.is_dir and 20 * entry.usage.size_bytes > itself.usage.size_bytes:
                _, inside, _ = await self._list(entry.ino, 1)
                row["entries"] = [_row(one) for one in inside[:_SHOWN_INSIDE_MAX]]
        unread_bytes = max(0, itself.usage.size_bytes - sum(entry.usage.size_bytes for entry in entries))
        more = {"entries": rows, "listed": len(entries), "is_complete": is_complete, "unread_bytes": unread_bytes}
        return _row(itself) | more | {"policy": await self._policy(itself, policies), "path": os.fsdecode(path)}

    async def _list(self, ino: InodeId, pages: int) -> tuple[insight.EntryUsage, list[insight.EntryUsage], bool]:
        """The directory, its entries by falling size, and whether these are all. Reads on only for subdirectories."""
        entries: list[insight.EntryUsage] = []
        cookie = 0
        for _ in range(pages):
            page = await self._call(insight.LIST_USAGE, insight.ListUsage(ino, cookie))
            self._allowance.spend(ENTRY_S * len(page.entries))
            entries += page.entries
            if not (cookie := page.cookie) or sum(entry.is_dir for entry in entries) >= page.subdirectories:
                break
        entries = [*_counted_once(entries)]
        return page.directory, sorted(entries, key=lambda entry: (-entry.usage.size_bytes, entry.name)), not cookie

    async def _policy(self, entry: insight.EntryUsage, names: set[bytes]) -> Row | None:
        name = f"{POLICY_XATTR}{entry.ino}".encode()
        if name not in names:
            return None
        value = (await self._call(m.GETXATTR, m.GetXattr(m.ROOT_CREDENTIALS, ROOT_INODE, name))).value
        policy = _decoded(value, Policy, f"the tiering policy of inode {entry.ino}")
        return {"pool": policy.pool, "after_s": policy.after_s}

    async def datasets(self) -> Row:
        """The versions of the largest ones, the newest first; from their directories alone, which takes no session."""
        try:
            home = (await self._call(m.RESOLVE, m.ResolvePath(catalog.HOME.encode()))).inode
        except PosixError as error:
            if error.errno != errno.ENOENT:
                raise
            return {"rows": [], "is_complete": True}
        _, entries, is_complete = await self._list(home.ino, 1)
        datasets, rows = [entry for entry in entries if entry.is_dir], []
        for dataset in datasets[:_DATASETS_MAX]:
            _, inside, has_all = await self._list(dataset.ino, 1)
            is_complete &= has_all
            for image in sorted(inside, key=lambda entry: -entry.mtime_ns):
                if digest := catalog.digest_in(image.name):
                    tags = sorted(os.fsdecode(entry.name) for entry in inside if entry.link == image.name)
                    version = {"digest": digest[: catalog.SHORT], "tags": tags, "created_ns": image.mtime_ns}
                    rows.append(_row(image) | version | {"name": os.fsdecode(dataset.name)})
        return {"rows": rows, "is_complete": is_complete and len(datasets) <= _DATASETS_MAX}

    async def owners(self, kind: m.AccountKind) -> Row:
        """The users or groups that have reached a limit, then the largest others.

        ``count``: how many were read; ``is_complete``: these are all.
        """
        limited, others, first_id = Ranking(Order.SIZE, SHOWN_MAX), Ranking(Order.SIZE, SHOWN_MAX), 0
        for _ in range(PAGES_MAX):
            page = await self._call(m.LIST_OWNERS, m.ListOwners(kind, first_id))
            self._allowance.spend(ENTRY_S * len(page.items))
            for status in page.items:
                is_within = quotas.as_json("", status, time.time_ns())["state"] in ("ok", "unlimited")
                (others if is_within else limited).add(status)
            if page.after is None:
                break
            first_id = page.after.id + 1
        # Names may come from a directory service.
        rows = await trio.to_thread.run_sync(lambda: quotas.owner_rows(limited) + quotas.owner_rows(others))
        return {"rows": rows, "count": limited.count + others.count, "is_complete": page.after is None}

    async def directory_quotas(self) -> Row:
        """The fullest quotas of directories, at any depth. ``count`` and ``is_complete``: as for :meth:`owners`."""
        rows, after = list[Row](), None
        for _ in range(PAGES_MAX):
            page = await self._call(m.LIST_QUOTAS, m.ListQuotas(after))
            self._allowance.spend(ENTRY_S * len(page.items))
            own = (status for status in page.items if status.account.kind is m.AccountKind.DIRECTORY)
            rows += (quotas.as_json("", status, time.time_ns()) for status in own)
            if (after := page.after) is None:
                break
        fullest = sorted((row for row in rows if row["state"] != "unlimited"), key=_fullness, reverse=True)
        return {"rows": fullest[:_QUOTAS_MAX], "count": len(fullest), "is_complete": after is None}

    async def snapshots(self) -> Row:
        """The newest ones, and the schedules that are missed or due first."""
        found: list[m.Snapshot] = []
        for _ in range(PAGES_MAX):
            page = await self._call(m.LIST_SNAPSHOTS, m.ListSnapshots(found[-1].generation if found else 0))
            self._allowance.spend(ENTRY_S * len(page.snapshots))
            found += page.snapshots
            if page.eof:
                break
        planned = sorted((await self._call(m.LIST_SCHEDULES, Nothing())).schedules, key=lambda one: one.due_ns)
        self._allowance.spend(ENTRY_S * (len(planned) + len(found)))
        schedules = [
            {"name": one.schedule.name, "directory": os.fsdecode(one.schedule.path), "keep": one.schedule.keep}
            | {"period_s": one.schedule.period_s, "due_ns": one.due_ns, "is_missed": one.is_missed}
            | {"failure": one.failure}
            for one in planned[:SHOWN_MAX]
        ]
        rows = [as_row(one) for one in reversed(found[-SHOWN_MAX:])]
        return {"rows": rows, "count": len(found), "schedules": schedules, "schedule_count": len(planned)}

    async def path(self, ino: InodeId) -> Row:
        """Return a row with an inode's path, which is None if the inode was removed; ``key`` has it exactly."""

        async def ask[Q: msgspec.Struct, A: msgspec.Struct](method: Method[Q, A], request: Q) -> A:
            reply = await self._call(method, request)
            self._allowance.spend(ENTRY_S * len(reply.entries) if isinstance(reply, m.Listing) else 0)
            return reply

        try:
            path = await find_path(ask, ino)
        except PosixError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            path = None
        return {"path": None} if path is None else {"path": "/" + os.fsdecode(path), "key": quote(path)}

    async def profile(self, session: SessionId, client: str) -> Row:
        """Profile a session's mount, and return the verdict.

        ``client`` is its name, which ends with the mount point.
        """
        await self._allowance.take(2 * REQUEST_S)
        request = insight.ProfileSession(session)
        try:
            reply = await self._operator.leader.call(insight.PROFILE_SESSION, request, 4 * insight.PROFILE_MS)
        except UnknownMethod as error:
            raise ShoalError("this client has no profile: it is no mount") from error
        profile = _decoded(reply.body.profile, Profile, f"the profile of session {session}")
        return verdict.of_mount(Mount("", "/", client.split(":", 2)[-1], "", ""), profile)

    async def _call[Q: msgspec.Struct, A: msgspec.Struct](self, method: Method[Q, A], request: Q) -> A:
        await self._allowance.take(REQUEST_S)
        return (await self._operator.leader.call(method, request)).body


def _counted_once(entries: Iterable[insight.EntryUsage]) -> Iterator[insight.EntryUsage]:
    """Further names of a file have no usage, so that the entries add up to their directory."""
    seen: set[InodeId] = set()
    for entry in entries:
        is_further = entry.counts_elsewhere or entry.ino in seen
        yield msgspec.structs.replace(entry, usage=m.Usage(), counts_elsewhere=True) if is_further else entry
        seen.add(entry.ino)


def _fullness(row: Row) -> tuple[bool, float]:
    """Whether a quota refuses writes, and how much of its nearest limit is used."""
    limits = (
        (row[f"used_{unit}"], row[f"{kind}_{unit}"]) for unit in ("bytes", "files") for kind in ("limit", "soft_limit")
    )
    parts = [used / max(1, limit) for used, limit in limits if limit is not None]
    return row["state"] in ("full", "expired"), max(parts, default=0.0)


def _decoded[A: msgspec.Struct](value: bytes, kind: type[A], what: str) -> A:
    try:
        return msgspec.json.decode(value, type=kind)
    except msgspec.DecodeError as error:
        raise ShoalError(f"{what} cannot be read: {error}") from error


def _row(entry: insight.EntryUsage) -> Row:
    """One entry of a directory, for the page. ``key``: the exact name, for an address."""
    status = m.AccountStatus(m.Account(m.AccountKind.DIRECTORY, entry.ino), entry.usage, entry.quota)
    return msgspec.structs.asdict(entry.usage) | {
        "name": os.fsdecode(entry.name),
        "key": quote(entry.name),
        "is_dir": entry.is_dir,
        "counts_elsewhere": entry.counts_elsewhere,
        "pool": entry.pool,
        "quota": None if entry.quota is None else quotas.as_json("", status, time.time_ns()),
    }
