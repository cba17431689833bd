"""Copy: the copy of a mirror, for the copier that has it. It goes from one snapshot to the next, or back to the last.

Each step is in the copy's record before it begins, and can be repeated. So any copier can go on after a kill.
"""

import dataclasses
import errno
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import batched
from typing import Any

from msgspec.structs import replace

from shoalfs.base.errors import PosixError, UserError
from shoalfs.base.ids import NO_SESSION, InodeId
from shoalfs.client.temporary_names import is_temporary_name, temporary_name
from shoalfs.mds import messages as m
from shoalfs.mds.messages.mirrors import MARKS_MAX, Mirror, Role
from shoalfs.mirrors.plan import Plan, is_same
from shoalfs.mirrors.site import Site
from shoalfs.mirrors.staging import Staging
from shoalfs.mirrors.switch import Switch
from shoalfs.transfer.ledger import new_ledger
from shoalfs.transfer.report import Options, Report

OnUnsent = Callable[[str, str, bytes], None]
"""Gets the snapshot that keeps a change which never arrived at the other site, what has happened, and the path."""


def moment_of(snapshot: str) -> str:
    """The same for the snapshots of one moment at both sites. After a return to it, a copy takes its own again."""
    return snapshot.partition("+")[0]


class Copy:
    """Methods raise OSError and ShoalError; ESTALE or EROFS once this copier has lost the copy."""

    def __init__(self, site: Site, record: Mirror, options: Options, report: Report) -> None:
        self.site = site
        self.record = replace(record, writer=site.client.shared.session.session)
        self._options = dataclasses.replace(options, keeps_owners=True)
        self._report = report

    async def save(self, marks: tuple[m.SetScratch, ...] = (), growth: m.Usage | None = None, **fields: Any) -> None:
        self.record = await self.site.mirrors.set(replace(self.record, **fields), marks, growth)

    def new_name(self) -> str:
        return f"mirror-{self.record.id}-{datetime.now(UTC):%Y-%m-%d-%H%M%S}.{self.record.epoch}"

    def undoing(self) -> dict[str, Any]:
        """The fields of a record whose copy is to return to its last whole moment."""
        whole = self.record.whole and f"{moment_of(self.record.whole)}+{self.record.term}.{self.record.epoch}"
        return {"undone": self.new_name(), "next": whole, "next_ns": 0, "is_staged": False}

    async def advance(self, source: Site, old: m.Snapshot | None, new: m.Snapshot) -> None:
        """Apply the difference of two snapshots of the source, and make the result the last whole moment."""
        with new_ledger() as ledger:
            plan = Plan(ledger, old, new, source.tree_of(new))
            async for page in source.snapshots.differences(old, new):
                await plan.add(page)
            if not self.record.next_ns:
                await self.save(growth=plan.growth, next_ns=new.created_ns)
            await self._apply(plan, source, await self._whole(), b"%d" % new.created_ns)
        caches = sorted(await source.snapshots.caches(new))
        await self._complete(moment_ns=new.created_ns, left_out=tuple(caches), left_out_count=len(caches), failure="")

    async def undo(self, on_unsent: OnUnsent) -> None:
        """Return to the last whole moment, if the record says so."""
        if not (record := self.record).undone:
            return
        site, whole = self.site, await self._whole()
        undone, unsent = await site.take(record.id, record.undone), record.undone.replace("mirror", "unsent", 1)
        is_kept = False
        with new_ledger() as ledger:
            plan = Plan(ledger, undone, whole, site.tree_of(whole or undone), is_reversed=True)
            async for page in site.snapshots.differences(whole, undone):
                for what, path in filter(None, map(_described, page if record.keeps_undone else ())):
                    is_kept = is_kept or record.is_staged or bool(await site.take(unsent, unsent))
                    on_unsent(unsent, what, path)
                await plan.add(page)
            await self._apply(plan, site, undone, record.undone.encode())
        await self._complete()

    async def _whole(self) -> m.Snapshot | None:
        whole = await self.site.snapshot(self.record.id, self.record.whole) if self.record.whole else None
        if self.record.whole and whole is None:
            raise OSError(errno.ENOENT, f"the snapshot {self.record.whole} is gone: mirror into a new directory")
        return whole

    async def _apply(self, plan: Plan, source: Site, base: m.Snapshot | None, key: bytes) -> None:
        plan.finish()
        staging = Staging(self.site, plan, self.site.tree_of(base) if base else None, temporary_name(key))
        await staging.find_directories(creates=not self.record.is_staged)
        if not self.record.is_staged:
            await staging.copy(self._options, self._report)
            await self.save(is_staged=True)
        await Switch(staging, self._report).run()
        marks = [
            m.SetScratch(plan.directories[path].ino, is_scratch, await _cache_bytes(source, cache))
            for path, (cache, is_scratch) in plan.marks.items()
        ]
        for some in batched(marks, MARKS_MAX, strict=False):
            await self.save(some)

    async def _complete(self, **fields: Any) -> None:
        if whole := self.record.next:
            await self.site.take(self.record.id, whole)
        await self.save(whole=whole, next="", next_ns=0, undone="", keeps_undone=False, is_staged=False, **fields)

    async def keep_arrived(self) -> list[bytes]:
        """Give the stages of an interrupted pass names that show, and return their paths. They stay closed: neither
        is all there that belongs together, nor do the directories around them have their new rights."""
        await self.save(next=self.new_name())
        site, stages = self.site, list[m.Name]()
        async for page in site.snapshots.differences(
            await self._whole(), await site.take(self.record.id, self.record.next)
        ):
            made = (one.new_names[0] for one in page if not one.old and one.new and one.new.is_dir and not one.new.uid)
            stages += [one for one in made if is_temporary_name(one.name)]
        shown = {one.name: one.name.replace(b".shoal-sync", b"arrived") for one in stages}
        for one in stages:
            await site.client.shared.vfs.rename(site.client.user, one.parent, one.name, one.parent, shown[one.name], 0)
        return [b"/".join(shown.get(name, name) for name in one.path.split(b"/")) for one in stages]


async def take_over(site: Site, report: Report, on_unsent: OnUnsent, *, keeps: bool) -> tuple[Mirror, list[bytes]]:
    """Make a copy an ordinary directory. It may be repeated. Returns the record, and what :meth:`Copy.keep_arrived`
    does. Raises UserError, OSError and ShoalError."""
    while True:
        records = [one for one in await site.records() if one.role is not Role.SOURCE]
        if not records:
            raise UserError(f"mirror take-over: {site.address} is not the copy of a mirror: see `shoal mirror list`")
        if not (record := max(records, key=lambda one: one.is_read_only)).is_read_only:
            return record, []
        if not (record.whole or keeps):
            raise UserError(
                f"mirror take-over: {site.address} has no whole moment yet: add --keep for what has arrived"
            )
        copy = Copy(site, record, Options(), report)
        fields = copy.undoing() if record.next_ns and not keeps else {}
        if keeps and record.undone:  # a return stops where it is, and counts as an interrupted pass
            fields = {"undone": "", "next_ns": record.since_ns}
        try:
            await copy.save(role=Role.TAKING_OVER, term=record.term + (record.role is Role.COPY), failure="", **fields)
            break
        except PosixError as error:
            if error.errno != errno.ESTALE or await site.mirrors.get(record.id) == record:  # else a pass was first
                raise
    await copy.undo(on_unsent)
    kept = await copy.keep_arrived() if copy.record.next_ns else []
    await copy.save(role=Role.TAKEN_OVER, writer=NO_SESSION, next="", next_ns=0, is_staged=False, keeps_undone=False)
    return copy.record, kept


def _described(one: m.Difference) -> tuple[str, bytes] | None:
    """None for what users would not call a change: that of a directory's time."""
    if one.new is None or one.old is None:
        return ("removed", one.old_names[0].path) if one.new is None else ("added", one.new_names[0].path)
    if one.new.is_dir and [(name.parent, name.name) for name in one.old_names] == [
        (name.parent, name.name) for name in one.new_names
    ]:
        rights = [(side.mode, side.uid, side.gid, side.access_lists) for side in (one.old, one.new)]
        return ("changed", one.new_names[0].path or b".") if one.has_other_xattrs or rights[0] != rights[1] else None
    return None if is_same(one) else ("changed", one.new_names[0].path)


async def _cache_bytes(site: Site, cache: InodeId) -> int:
    """The size of a cache; 0 if there is none, or no longer."""
    try:
        quota = (await site.account(cache)).quota if cache else None
    except PosixError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
        return 0
    return quota.evict_above_bytes if quota else 0
