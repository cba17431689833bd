"""Runs the passes of a mirror: decides from the records of both sites whether one may run, and from which snapshot."""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import trio
from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

from shoalfs.base.errors import PosixError, ShoalError, UserError
from shoalfs.base.ids import InodeId
from shoalfs.base.snapshot_numbers import original
from shoalfs.mds import messages as m
from shoalfs.mds.messages.mirrors import Mirror, Role
from shoalfs.mirrors.copy import Copy, OnUnsent, moment_of
from shoalfs.mirrors.site import Address, Missing, Site, connected, opened
from shoalfs.mirrors.staging import FileFailed
from shoalfs.transfer.cluster import ClusterTree
from shoalfs.transfer.report import Options, Report

_RETRY_S_MAX: Final = 10.0
_NOTE_S: Final = 5.0  # for recording a failure at a site that may be the cause


class TakenOver(Exception):
    """The target has taken over, so no pass of this direction can run."""


@dataclass(frozen=True)
class Settings:
    """``options``: the rate, the jobs, ``opens`` for a more open place, and ``deletes`` for going back with less."""

    every_s: int
    max_lag_s: int
    options: Options
    on_pass: Callable[[Mirror, Report], None]
    on_warning: Callable[[str], None]
    on_unsent: OnUnsent


async def keep_current(source: Address, target: Address, settings: Settings) -> None:
    """Run passes until cancelled, and try again after each failure. Raises UserError and TakenOver."""
    has_run, last_failure = False, ""
    while True:
        began = trio.current_time()
        try:
            await create_copy(source, target)
            async with opened(target, is_copy=True) as copy:
                if has_run and not any(one.role is Role.COPY for one in await copy.records()):
                    raise TakenOver
                try:
                    async with opened(source, is_copy=False) as origin:
                        while True:
                            began = trio.current_time()
                            is_current = await run_pass(origin, copy, settings)
                            has_run, last_failure = True, ""
                            await trio.sleep_until(began + settings.every_s * is_current)
                except (OSError, ShoalError) as error:
                    has_run |= await _note_failure(copy, source, _text(error))
                    if isinstance(error, Missing) and not has_run:
                        raise UserError(f"sync: {source}: no such directory") from error
                    raise
        except (OSError, ShoalError) as error:
            if _text(error) != last_failure:
                settings.on_warning(f"{_text(error)}; trying again")
            last_failure = _text(error)
        await trio.sleep_until(began + min(settings.every_s, _RETRY_S_MAX))


async def create_copy(source: Address, target: Address) -> None:
    """Make the copy's directory if it is missing, closed until the first pass gives it its attributes."""
    async with connected(target.cluster) as client:
        if not await client.exists(target.path):
            async with connected(source.cluster) as other:
                if not await other.exists(f"{source.path}/"):
                    raise UserError(f"sync: {source}: no such directory")
            await client.makedirs(os.path.dirname(target.path))
            await client.mkdir(target.path, 0o700)


async def run_pass(source: Site, target: Site, settings: Settings) -> bool:
    """Run one pass. False: it has only finished an interrupted one. Raises as :func:`keep_current`, and OSError and
    ShoalError."""
    report = Report(on_warning=settings.on_warning)
    report.counts["sent_bytes"] = 0

    def count(size_bytes: int) -> None:
        report.counts["sent_bytes"] += size_bytes

    report.on_bytes = count
    origin, copy = await _begin(source, target, settings, report)

    async def follow(failure: str = "") -> None:
        """The source's record was read before the copy's was last changed, so no copier that has lost the copy can
        remove the snapshots of its successor."""
        nonlocal origin
        record, whole = copy.record, _base(origin, copy.record)
        fields = {name: getattr(record, name) for name in _FOLLOWED}
        following = "" if record.undone else record.next
        origin = await source.mirrors.set(
            replace(origin, role=Role.SOURCE, whole=whole, next=following, failure=failure, **fields)
        )

    try:
        await follow(origin.failure)
        await copy.undo(settings.on_unsent)
        if is_current := not copy.record.next_ns:
            await copy.save(next=copy.new_name())
        await follow(origin.failure)
        new = await source.take(origin.id, origin.next)
        if copy.record.next_ns not in (0, new.created_ns):  # the one that was being copied is gone
            await copy.save(**copy.undoing())
            return False
        for writes in new.missing:
            report.warn(f"this pass may lack writes: {writes}")
        old = await source.snapshot(origin.id, origin.whole) if origin.whole else None
        if origin.whole and old is None:
            raise _no_base(source)
        try:
            await copy.advance(source, old, new)
        except FileFailed as error:
            if _text(error) == copy.record.failure and await _is_outdated(source, new, error.filename):
                await copy.save(**copy.undoing())
            raise
    except (OSError, ShoalError) as error:
        with trio.move_on_after(_NOTE_S), suppress(ShoalError):
            await source.mirrors.set(replace(origin, failure=_text(error)))
        raise
    await follow()
    settings.on_pass(copy.record, report)
    return is_current


_FOLLOWED: Final = ("every_s", "max_lag_s", "moment_ns", "left_out", "left_out_count", "term")


async def _begin(source: Site, target: Site, settings: Settings, report: Report) -> tuple[Mirror, Copy]:
    """Take the copy. Returns the source's record as it was before."""
    ends = [(site.client.shared.metadata.map.cluster_id, site.root) for site in (source, target)]
    if ends[0][0] == ends[1][0]:
        raise UserError(
            f"sync: {target.address}: a mirror is at another cluster: name the source's with --from-cluster"
        )
    mirror_id = xxh3_64_hexdigest(b"".join(cluster + root.to_bytes(8) for cluster, root in sorted(ends)))[:12]
    origin = await _record(mirror_id, Role.SOURCE, source, target)
    record = await _record(mirror_id, Role.COPY, target, source)
    goes_back = origin.role is Role.TAKEN_OVER and not record.is_read_only and origin.term > record.term
    if record.role in (Role.TAKING_OVER, Role.TAKEN_OVER) and not goes_back:
        raise TakenOver
    if origin.is_read_only or (record.role is Role.SOURCE and not goes_back):
        remedy = "swap the two; or, to go back, run `shoal mirror take-over` there first"
        raise UserError(f"sync: {source.address} is the copy of this mirror, and not its source: {remedy}")
    if not record.epoch:
        await _check_no_copy(source)
    await _check_place(source, target, is_new=not record.epoch, opens=settings.options.opens)
    copy = Copy(target, record, settings.options, report)
    fields: dict[str, Any] = {"every_s": settings.every_s, "max_lag_s": settings.max_lag_s}
    if goes_back:
        if not (whole := _base(record, origin)) or await target.snapshot(mirror_id, whole) is None:
            raise UserError(f"sync: {_no_base(target).strerror}")
        if not settings.options.deletes:
            await _check_not_emptied(source, origin, target)
        copy.record = replace(copy.record, role=Role.COPY, term=origin.term, whole=whole, moment_ns=origin.moment_ns)
        fields |= copy.undoing() | {"keeps_undone": True, "failure": ""}
    try:
        await copy.save(**fields)
    except PosixError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EINVAL, errno.EMLINK, errno.EOPNOTSUPP):
            raise UserError(f"sync: {target.address}: {error}") from error
        raise
    return origin, copy


async def _record(mirror_id: str, role: Role, site: Site, peer: Site) -> Mirror:
    """The site's record, or a new one with this role. It has the present paths, because a source may be renamed."""
    record = await site.mirrors.get(mirror_id) or Mirror(mirror_id, role, site.root, b"", peer.address.name, b"")
    return replace(record, path=os.fsencode(site.address.path), peer_path=os.fsencode(peer.address.path))


async def _check_not_emptied(source: Site, origin: Mirror, target: Site) -> None:
    """After a drill, the copy is emptied to start again. Going back from it would lose what only the old site has."""
    used = (await source.account(source.root)).usage
    if any(2 * now < then for now, then in zip((used.size_bytes, used.inodes), origin.taken, strict=True)):
        raise UserError(
            f"sync: {source.address} has lost more than half of its files or bytes since it took over: add --delete to "
            f"remove them from {target.address}, too; or run `shoal mirror forget` at both sites, and start again"
        )


async def _check_no_copy(source: Site) -> None:
    """The leader would refuse its snapshots."""
    path = os.fsencode(source.address.path)
    for one in (await source.mirrors.all()).mirrors:
        if one.is_read_only and os.path.commonpath((path, b"/" + one.path.lstrip(b"/"))) in (path, one.path):
            raise UserError(f"sync: {source.address}: {os.fsdecode(one.path)} is a copy: mirror its source instead")


def _base(own: Mirror, other: Mirror) -> str:
    """The snapshot that one site has of the other's last whole moment. A name that it lacks stands for itself."""
    wanted = moment_of(other.whole)
    return next((name for name in (own.whole, own.next) if moment_of(name) == wanted), wanted)


def _no_base(site: Site) -> OSError:
    text = f"{site.address} has no snapshot of a moment that both sites had: mirror into a new directory"
    return OSError(errno.ENOENT, text)


async def _check_place(source: Site, target: Site, *, is_new: bool, opens: bool) -> None:
    """The directories above the source protect it, too. The root itself does not count: its owner may open it."""
    closed, theirs = [one for one in await source.guards() if one.is_private], await target.guards()
    if opens or all(any(guard.uid in (0, one.uid) and guard.is_within(one) for guard in theirs) for one in closed):
        return
    text = (
        f"a directory above {source.address} shuts out users who could enter {target.address}: "
        "close a directory above the copy as much, or add --share"
    )
    raise UserError(f"sync: {text}") if is_new else OSError(errno.EACCES, text)


async def _is_outdated(source: Site, snapshot: m.Snapshot, path: bytes) -> bool:
    """Whether a file that fails again and again was removed, replaced or cut, or has lost a link: then a later
    snapshot may arrive."""
    then = await source.tree_of(snapshot).look_up(path)
    try:
        now = await ClusterTree(source.client, source.address.path).look_up(path)
    except FileNotFoundError, NotADirectoryError:
        return True
    return now.ino != original(InodeId(then.ino)) or now.size_bytes < then.size_bytes or now.names < then.names


async def _note_failure(copy: Site, source: Address, text: str) -> bool:
    """Record it, unless another copier has the copy. Returns whether the directory is this source's copy."""
    is_copy, writer = False, copy.client.shared.session.session
    with trio.move_on_after(_NOTE_S), suppress(ShoalError):
        for one in await copy.records():
            if one.role is Role.COPY and one.peer_path == m.recorded_path(os.fsencode(source.path)):
                is_copy = True
                await copy.mirrors.set(replace(one, writer=writer, failure=text))
    return is_copy


def _text(error: OSError | ShoalError) -> str:
    """A path is shortened and decoded so that a record keeps the whole text."""
    if isinstance(error, ShoalError) or error.strerror is None:
        return str(error)
    path = os.fsdecode(m.recorded_path(os.fsencode(error.filename or ""))).encode(errors="replace").decode()
    return f"{path}: {error.strerror}" if path else error.strerror
