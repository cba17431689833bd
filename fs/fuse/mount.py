"""Builds a mount from its parts, runs it, and ends it without losing written data.

Order at the end, whatever ends it (umount, SIGTERM): the kernel writes its dirty pages and unmounts the filesystem. If
programs use the mount, it is not unmounted, and their next calls fail. Then the mount commits its dirty bytes, reports
closed files, closes the session, and closes the connections. So each part lasts longer than those that need it.
The kernel does not wait for any of this; commands that unmount do (`host/unmounting.py`).
Cancelling keeps this order: once the filesystem is mounted, it only requests the unmount.
The process fails if it has lost anything, or if the kernel has aborted its connection (`fs/fuse/loss_report.py`).

A killed process skips all that, and its supervisor starts a successor (`fs/holder/process.py`), which takes the mount
over. Before Linux 6.9 it can only commit what was recorded, and a new mount follows
(`fs/fuse/replacement.py`). If the supervisor is killed too, the next mount at the same point closes the session
(`host/previous_session.py`), or it ends after its TTL.
"""

import logging
import os
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Final, Literal, NamedTuple

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.machine_memory import room_bytes, total_bytes
from shoalfs.base.machine_processors import processors
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.chunkserver.client.chunk_client import ChunkClient
from shoalfs.fs.base.loss_fence import LossFence
from shoalfs.fs.base.loss_list import LossList
from shoalfs.fs.base.memory import Budget, dirty_bytes_for
from shoalfs.fs.base.root import Root
from shoalfs.fs.base.settings import Deferred, MountSettings
from shoalfs.fs.chunks.read_engine import ReadEngine
from shoalfs.fs.fuse import (
    abort_helper,
    metrics,
    name_caching,
    outage_log,
    profile_socket,
    replacement,
    request_loop,
    takeover,
)
from shoalfs.fs.fuse.abandoned_calls import AbandonedCalls
from shoalfs.fs.fuse.binding import loader, pyfuse3
from shoalfs.fs.fuse.bursts import WAITING_CALLS, ThreadBursts, end_bursts
from shoalfs.fs.fuse.credentials import CredentialsCache
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.image_memory import ImageMemory
from shoalfs.fs.fuse.job_fence import JobFence
from shoalfs.fs.fuse.job_load import JobLoad
from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.fuse.libraries import check_libraries
from shoalfs.fs.fuse.loss_report import LossReport
from shoalfs.fs.fuse.moved_inodes import MovedInodes
from shoalfs.fs.fuse.native_misses import NativeMisses
from shoalfs.fs.fuse.native_reads import NativeReads
from shoalfs.fs.fuse.pause import Pauses
from shoalfs.fs.fuse.profiler import Profiler
from shoalfs.fs.fuse.prompt_handlers import PromptOps
from shoalfs.fs.fuse.raw_handlers import NativeOps
from shoalfs.fs.fuse.readdirplus import DirectoryPages
from shoalfs.fs.fuse.removed_directories import RemovedDirectories
from shoalfs.fs.fuse.root_inode import find_root
from shoalfs.fs.fuse.user_reports import UserReports
from shoalfs.fs.fuse.written_pages import WrittenPages
from shoalfs.fs.handover.succession import ENDED, HELD_BYTES, Inheritance, Mounted, Succession
from shoalfs.fs.handover.write_recorder import recorder_bytes_for
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.mappings import Mappings
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.native.protocol import InitFlags
from shoalfs.fs.vfs.connection import Cluster, Connection, connect
from shoalfs.fs.vfs.file_locks import FileLocks
from shoalfs.fs.vfs.file_ranges import FileRanges
from shoalfs.fs.vfs.last_commit import until_stalled
from shoalfs.fs.vfs.mapped_pages import MappedPages
from shoalfs.fs.vfs.memory_guard import MemoryGuard, keep_heap_while_writing
from shoalfs.fs.vfs.page_records import PageRecords
from shoalfs.fs.vfs.parts import Parts
from shoalfs.fs.vfs.preallocation import Preallocation
from shoalfs.host import commit_check, kernel_limits, mountinfo, nfs_exports, shutdown_order, unmounting, wait_settings
from shoalfs.host.mountpoint import IN_CONTAINER, remove_covered
from shoalfs.host.previous_session import SessionFile, session_file
from shoalfs.mds.client.ledger import NoLedger
from shoalfs.mds.client.session import MdsClient, NoPreviousSession, SessionStart
from shoalfs.process.config import MOUNT_MEMORY_BYTES_MIN, MountTable
from shoalfs.transport.carriers.addresses import Carriers

log = logging.getLogger("shoal.fs.mount")

FSTYPE: Final = "shoalfs"
_LABEL_CHARS: Final = 400  # characters of the mount point in the name of its session, which has a limit
START_MS: Final = 30_000  # how long a mount waits for a metadata service that does not respond
_CLOSING_MS: Final = 3_000  # likewise, for the successor of a dead mount that has nothing to commit
_REPLACING_MS: Final = 15_000  # for the next mount; `shoal umount` waits twice as long for the end of an attempt
_REPORT_AFTER_S: Final = 0.5  # an election takes about as long, and is not reported
_REPORTED_MAX: Final = 8  # different reasons that are reported
_ABORT_HELPER_S = 2.0  # a helper that fails has done so by then
_LOOK_S: Final = 0.01
_DRAIN_S = 5.0  # the longest wait for handlers that still run after the unmount
_FORCED_UMOUNT_S: Final = 1.0
_ABORTED: Final = (
    "the kernel has aborted the connection (by `umount -f`, /sys/fs/fuse/connections, or a request timeout that "
    "`shoal doctor` shows), so calls have failed and stores to mapped files may be lost"
)
_UNHELD: Final = (
    "the supervisor has ended: the mount continues, but will not survive the end of this process: mount it again"
)
_CRASH_SHOWN_S: Final = 86_400.0
_REPORT_AT_END_S = 2.0  # closing the session releases all files anyway
_READ_AHEAD_KIB = 1024
_DEFAULT_RECEIVERS_MAX = 8


_total_bytes = cache(total_bytes)


@cache
def _usual_dirty_bytes() -> int:
    return dirty_bytes_for(room_bytes())


@dataclass(frozen=True, slots=True)
class MountOptions:
    """How to mount. ``table`` must name a metadata node. ``cluster_id``: 16 bytes, or empty to accept any cluster at
    its addresses."""

    mountpoint: str
    table: MountTable
    cluster_id: bytes = b""
    session_file_path: str = ""  # see host/previous_session.py; empty: the next mount cannot close this session
    start_ms: int = START_MS
    waits: wait_settings.WaitSettings = field(default_factory=wait_settings.read)
    filesystem: str = ""  # "CLUSTER/NAME" of a further one
    machine: str = ""  # as in Cluster

    @property
    def metadata(self) -> tuple[str, ...]:
        return tuple(map(str, self.table.mds))

    @property
    def source(self) -> str:
        return mountinfo.source_of(self.metadata, self.filesystem, self.table.subdir)

    @property
    def memory_bytes(self) -> int:
        """The ceiling; 0: none."""
        return int(self.table.memory or 0)

    @property
    def recorder_bytes(self) -> int:
        """The memory for copies of written bytes."""
        return recorder_bytes_for(processors(), self.memory_bytes or _total_bytes())

    @property
    def budget(self) -> Budget:
        budget = Budget(
            _usual_dirty_bytes() if (given := self.table.dirty_bytes) is None else int(given),
            int(self.table.cache_bytes),
        )
        outside_bytes = HELD_BYTES + (0 if self.table.read_only else self.recorder_bytes)
        if self.memory_bytes:
            return budget.under(self.memory_bytes, outside_bytes=outside_bytes)
        lowered = budget.within(max(_total_bytes(), MOUNT_MEMORY_BYTES_MIN), outside_bytes=outside_bytes)
        return lowered if given is None else replace(lowered, dirty_bytes=budget.dirty_bytes)

    @property
    def receivers(self) -> int:
        affordable = int(processors() // 2 * self.budget.share)
        return self.table.receivers or max(1, min(affordable, _DEFAULT_RECEIVERS_MAX))

    @property
    def settings(self) -> MountSettings:
        return MountSettings(self.table, self.budget)


def fuse_options(options: MountOptions) -> set[str]:
    """Options of mount(8) and libfuse. The kernel checks permissions, with the caller's own groups, and the metadata
    service accepts that. Device nodes and suid programs of the mount are inert, as on every network filesystem that
    users can mount."""
    chosen = set(pyfuse3.default_options)
    source = options.source.replace("\\", "\\\\").replace(",", "\\,")  # libfuse splits at commas that are not escaped
    # pyfuse3 takes ASCII only, and libfuse reads octal.
    source = "".join(chr(byte) if byte < 128 else f"\\{byte:o}" for byte in os.fsencode(source))
    chosen |= {f"fsname={source}", f"subtype={FSTYPE}"}
    chosen |= {"default_permissions", "nosuid", "nodev"}
    if options.table.no_atime:
        chosen.add("noatime")  # access times are kept by this process; this is for the mount table
    if options.table.allow_other or (options.table.allow_other is None and os.geteuid() == 0):
        chosen.add("allow_other")
    if options.table.read_only:
        chosen.add("ro")
    if options.table.no_exec:
        chosen.add("noexec")
    return chosen


async def run(
    options: MountOptions,
    carriers: Carriers,
    report: Callable[[str], None] = log.warning,
    inheritance: Inheritance | None = None,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Mount, serve until unmounted or cancelled, unmount. Reports when the filesystem can be used; ``report`` gets what
    the start waits for. ``inheritance``: from the supervisor, if it has one. Raises UserError if it cannot mount
    there, ShoalError if no metadata node responds in time, and at the end if anything was lost.

    Cancelled: dirty bytes are committed first, unless the cluster takes none for a minute.
    """
    check_libraries()
    name = f"{socket.gethostname()}:{os.getpid()}"
    shim, held = loader.shim, None
    if inheritance is not None:
        held = takeover.succeed(inheritance, options.recorder_bytes, records_streams=options.table.holder)
        options = _for_successor(options, held)
    handles = held.handles if held else OpenHandles(shim, mappings=Mappings(is_recording=True))
    kernel = KernelCache(handles.invalidator.contents, shim.is_reading, shim.spare)
    has_place = options.session_file_path and inheritance is None  # otherwise the supervisor has the file
    place = session_file(options.session_file_path) if has_place else nullcontext()
    fence, lost = LossFence(), LossList(time.time_ns, None if held is None else held.losses)
    if options.table.after_loss == "fence":
        fence = JobFence(options.mountpoint, lambda: connection.parts, lambda: load.exchange(), held)

    def make_parts(session: MdsClient, chunks: ChunkClient) -> Parts:
        engine = ReadEngine(session, chunks, options.budget, has_page_cache=True, read_ahead_end=shim.read_ahead_end)
        return Parts(
            session, chunks, handles, kernel, options.settings, shim, held, engine=engine, fence=fence, losses=lost
        )

    losses = LossReport(options.mountpoint, options.session_file_path)
    async with _until_cancelled(losses.raise_if_failed, held) as end:
        _inherit_losses(options, held, losses, end, report)
        with place as previous:
            async with connect(
                Cluster(options.metadata, options.cluster_id, carriers, options.table.cache, options.machine),
                name,
                f"{name}:{options.mountpoint[-_LABEL_CHARS:]}",
                handles,
                make_parts,
                SessionStart(
                    options.start_ms,
                    _start_reporter(report, options.start_ms),
                    (previous or NoPreviousSession()) if inheritance is None else inheritance.previous,
                    NoLedger() if held is None else held.requests,
                    is_hard=True,
                ),
                partial(_end_removed, options, inheritance),
            ) as connection:
                connection.calls.owner.crash = _for_a_day(inheritance.crash if inheritance else "")
                load: JobLoad = JobLoad(shim, connection.meters, fence)
                with REGISTRY.reading(partial(metrics.of_mount, connection.parts, options.budget.dirty_bytes)):
                    mount = _Mount(options, handles, kernel, held, end, losses, task_status)
                    await (_commit_left(mount, connection.parts) if mount.is_dead else _serve(mount, connection, load))
        if inheritance is not None:
            inheritance.notify_supervisor(ENDED)


def _for_a_day(text: str) -> Callable[[], str]:
    until_s = trio.current_time() + _CRASH_SHOWN_S
    return lambda: text if trio.current_time() < until_s else ""


def _for_successor(options: MountOptions, held: Succession) -> MountOptions:
    """The options with the time for which this process waits for the cluster. Its supervisor tries again after that."""
    inheritance = held.inheritance
    if not (held.programs_go_on or held.has_changes):  # only the session is left to close
        _leave_session(options, inheritance)
        inheritance.notify_supervisor(ENDED)
        return replace(options, start_ms=_CLOSING_MS)
    if inheritance.replaces:
        _require_dead(options.mountpoint, inheritance)
        return replace(options, start_ms=_REPLACING_MS)
    return replace(options, start_ms=START_MS) if inheritance.takeovers else options


def _require_dead(point: str, inheritance: Inheritance) -> None:
    """Raise UserError, and end the supervisor, unless the dead mount is still there."""
    if not commit_check.is_dead(point):
        inheritance.notify_supervisor(ENDED)
        raise UserError(f"mount: {point}: the dead mount was unmounted meanwhile, so no new one takes its place")


def _end_removed(options: MountOptions, inheritance: Inheritance | None) -> None:
    """End the process without a successor, so that all calls fail. An orderly end would wait for the cluster, and
    leave a directory that looks empty."""
    log.error("the filesystem %s was removed, so %s is dead: unmount it", options.filesystem, options.mountpoint)
    if inheritance is not None:
        inheritance.notify_supervisor(ENDED)
    os._exit(1)


def _inherit_losses(
    options: MountOptions, held: Succession | None, losses: LossReport, end: _End, report: Callable[[str], None]
) -> None:
    """Take over what the previous process of this mount has lost, or report that of the previous mount."""
    if held is not None and held.inheritance.takeovers:
        end.defer()  # what the predecessor has left is committed first
        losses.inherit(has_lost=bool(held.handles.has_lost.read()))
    elif options.session_file_path and (loss := unmounting.take_loss(options.session_file_path)):
        report(f"the previous mount at {options.mountpoint}: {loss}")


def _start_reporter(report: Callable[[str], None], start_ms: int) -> Callable[[ShoalError], None]:
    """Report each reason once, early, so that a user who mistyped an address need not wait for the time limit."""
    began, reported = trio.current_time(), set[str]()

    def met(error: ShoalError) -> None:
        why = str(error)
        if trio.current_time() - began >= _REPORT_AFTER_S and why not in reported and len(reported) < _REPORTED_MAX:
            reported.add(why)
            report(f"{why}: trying for {start_ms / 1000:g} s")

    return met


@dataclass(frozen=True, slots=True)
class _End:
    """How the block of :func:`_until_cancelled` is ended: it is cancelled, but after :meth:`defer` only ``asked`` is
    set."""

    asked: trio.Event
    block: trio.CancelScope

    def defer(self) -> None:
        self.block.shield = True


@asynccontextmanager
async def _until_cancelled(check: Callable[[], None], held: Succession | None) -> AsyncIterator[_End]:
    """Yield an object that shows when the mount is asked to end, and cancels the block.

    ``check`` is called after the block. What it raises takes the place of a cancellation.
    """
    end = _End(trio.Event(), trio.CancelScope())

    async def watch() -> None:
        try:
            await trio.sleep_forever()
        finally:
            end.asked.set()

    async def heed_supervisor(held: Succession) -> None:
        await held.heed_supervisor()
        if not held.programs_go_on:
            nursery.cancel_scope.cancel()  # so it gives up if the cluster stays away
            return
        log.warning(_UNHELD)
        end_bursts(loader.shim)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        if held is not None:
            nursery.start_soon(heed_supervisor, held)
        with end.block:
            yield end
        check()
        nursery.cancel_scope.cancel()


@dataclass(frozen=True, slots=True)
class _Mount:
    """What all steps of serving need. ``held`` None: there is no supervisor."""

    options: MountOptions
    handles: OpenHandles
    kernel: KernelCache
    held: Succession | None
    end: _End
    losses: LossReport
    task_status: trio.TaskStatus[None]

    @property
    def is_dead(self) -> bool:
        """Whether the connection to the kernel has ended with an earlier process."""
        return self.held is not None and not self.held.programs_go_on

    @property
    def before(self) -> Mounted | None:
        """What an earlier process has settled with the kernel. None: this process mounts the filesystem."""
        return None if self.held is None else self.held.mounted

    def guarding(self) -> AbstractAsyncContextManager[None]:
        return nullcontext() if self.held is None else self.held.guarding()


class _Handlers(NamedTuple):
    operations: Operations  # handles the requests that pyfuse3 knows
    native: NativeOps  # handles the requests that the native extension passes on
    make_prompt: Callable[[Callable[[], None]], PromptOps]  # takes ``make_way``


async def _commit_left(mount: _Mount, parts: Parts) -> None:
    """Commit what the process of a dead mount has recorded. That waits for servers until this one is asked to end."""
    left = mount.held
    assert left is not None

    async def commit() -> None:
        await left.commit_steps()
        # The bytes of closes in the predecessor's last batch are written again. Write-back repeats what fails here.
        await parts.core.files.commit_kept()
        await parts.pending.wait_accepted(partial(trio.sleep, _LOOK_S))
        mount.end.asked.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(parts.run)
        left.restore(parts, nursery)
        log.info("%s is dead: committing its last %d changes", mount.options.mountpoint, parts.pending.counts.entries)
        nursery.start_soon(mount.losses.name_paths, parts, left.root())
        mount.task_status.started()
        nursery.start_soon(commit)
        await mount.end.asked.wait()
        await mount.losses.commit_last(parts)
        _leave_session(mount.options, left.inheritance)
        nursery.cancel_scope.cancel()


def _leave_session(options: MountOptions, inheritance: Inheritance) -> None:
    """End the process here if the dead mount is still there. Its session then shows it in `shoal status`, until the
    next mount at this point closes that, or `shoal umount` does."""
    if isinstance(inheritance.previous, SessionFile) and commit_check.is_dead(options.mountpoint):
        inheritance.notify_supervisor(ENDED)
        os._exit(0)


async def _serve(mount: _Mount, connection: Connection, load: JobLoad) -> None:
    """Run the parts; at the end, stop them in the order that the module describes."""
    options, handles, kernel, held = mount.options, mount.handles, mount.kernel, mount.held
    budget, parts, core = options.budget, connection.parts, connection.parts.core
    vfs = parts.vfs
    written = WrittenPages(options.mountpoint, core, handles, vfs.attributes)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(parts.run)
        nursery.start_soon(mount.losses.watch, parts)
        nursery.start_soon(written.run)
        nursery.start_soon(kernel.run)
        nursery.start_soon(load.run)
        nursery.start_soon(outage_log.run, core.session.outages, options.mountpoint, options.session_file_path)
        nursery.start_soon(PageRecords(handles, MappedPages(handles, kernel, vfs.files).collect, budget.share).run)
        nursery.start_soon(nfs_exports.watch, options.mountpoint)
        if budget.ceiling_bytes:
            nursery.start_soon(MemoryGuard(budget.ceiling_bytes, core.cache, core.files).run)
        else:
            nursery.start_soon(keep_heap_while_writing, core.files, budget.dirty_bytes, loader.shim.keep_slabs)
        try:
            async with mount.guarding():
                if held is None:
                    locks = FileLocks(core.session.locks, vfs.files)
                else:
                    takeover.attach(held, kernel, partial(name_caching.begin, options.table, kernel, core, held))
                    locks = held.restore(parts, nursery)
                    await held.commit_steps()
                root = await find_root(vfs, options.table.subdir) if mount.before is None else Root(mount.before.root)
                vfs.snapshots.top = root.ino
                nursery.start_soon(mount.losses.name_paths, parts, root.ino)
                reports = UserReports(parts, root.ino, load.limits_of)
                handlers = _handlers(mount, connection, root, locks, written, reports, nursery)
                operations, native, _ = handlers
                kept = None if held is None else held.files
                nursery.start_soon(parts.gathering.run, loader.shim, kept)
                nursery.start_soon(NativeMisses(loader.shim, core, parts.missed_natively).run, root.ino)
                profiler = Profiler(operations, native.handlers, root, core, load)
                profiler.offer(connection.calls)
                if options.table.read_only and os.geteuid() == 0:
                    nursery.start_soon(profile_socket.serve, profiler, options.mountpoint)
                async with _reading_natively(options, core):
                    await _answer_kernel(mount, parts, root, handlers, written)
        finally:
            await mount.losses.commit_last(parts)
            with trio.move_on_after(_REPORT_AT_END_S):
                await parts.report_all()
        nursery.cancel_scope.cancel()


def _reading_natively(options: MountOptions, core: Core) -> AbstractAsyncContextManager[None]:
    images = ImageMemory(core.files.engine.native, options.budget) if options.table.read_only else None
    reads = NativeReads(loader.shim, core.files.engine, core, images)
    return reads.running(options.budget.share)


def _waiting_calls(settings: MountSettings) -> int:
    return 0 if settings.defers(Deferred.OUTSIDE_BURSTS) else WAITING_CALLS


def _handlers(
    mount: _Mount,
    connection: Connection,
    root: Root,
    locks: FileLocks,
    written: WrittenPages,
    reports: UserReports,
    nursery: trio.Nursery,
) -> _Handlers:
    """Build the handlers of the kernel's requests. ``nursery`` watches the requests that wait."""
    options, kernel, parts, vfs = mount.options, mount.kernel, connection.parts, connection.parts.vfs
    credentials = CredentialsCache(pyfuse3.get_sup_groups, trio.current_time)
    timeouts, always = name_caching.timeouts(options.table), os.O_SYNC if options.table.sync else 0
    moved = MovedInodes(loader.shim, kernel, parts.core, root, nursery)
    pages = DirectoryPages(vfs, lambda: kernel.keeps_names, timeouts, moved.listed)
    mapped = MappedPages(mount.handles, kernel, vfs.files)
    bursts = ThreadBursts(loader.shim, parts.pending, _waiting_calls(parts.core.settings))
    operations = Operations(
        vfs, locks, credentials, kernel, root, timeouts, mapped, written, always=always, reports=reports, bursts=bursts
    )
    shared = None if (mount.before or options.table).no_lock else locks
    ranges = FileRanges(mount.handles, Preallocation(parts), vfs.attributes.getattr, mapped)
    last = parts.pending.end_native_creates
    native = (metrics.TimedNativeOps if REGISTRY.is_timing else NativeOps)(
        loader.shim, vfs, shared, ranges, credentials, pages, timeouts, root, last=last, always=always, bursts=bursts
    )
    core, late, fence = parts.core, parts.pending.late, parts.core.files.fence

    def forget_range(node: int, offset_bytes: int, length_bytes: int) -> None:
        if core.handles.is_held(ino := root.to_inode(node)):
            core.changing.watch(ino)  # so that a successor drops the pages, if this process ends before it has
        kernel.forget_range(ino, offset_bytes, length_bytes)

    abandoned = AbandonedCalls(
        loader.shim,
        late,
        fence,
        core.session.outages,
        options.table.outage_limit_ms / 1000,
        core.metadata.drop_everything,
        native.interrupt,
        forget_range,
    )
    moved.watch(operations)
    RemovedDirectories(loader.shim, core.metadata, moved.refused).watch(operations, native.handlers)
    abandoned.watch(operations, native.handlers)
    nursery.start_soon(abandoned.run)
    nursery.start_soon(Preallocation(parts).run)
    if isinstance(fence, JobFence):
        nursery.start_soon(fence.run, abandoned.changing_users)
    nursery.start_soon(Pauses(parts, abandoned.changing_users).run, connection.calls.service)
    if options.waits.abort_s:
        log.warning("Linux limits requests to %d s, so longer calls fail: see `shoal doctor`", options.waits.abort_s)
        native.flags |= InitFlags.REQUEST_TIMEOUT
        nursery.start_soon(abandoned.answer_within, options.waits.answer_s)
    if mount.held is not None:
        takeover.record_requests(mount.held, operations, native)
    timed = metrics.time_prompt if REGISTRY.is_timing else None
    make_prompt = partial(PromptOps, loader.shim, vfs, fence, bursts, credentials, pages, root, timed, mount.held)
    return _Handlers(operations, native, make_prompt)


async def _answer_kernel(mount: _Mount, parts: Parts, root: Root, handlers: _Handlers, written: WrittenPages) -> None:
    """Answer requests of the kernel until the filesystem is unmounted, from outside or because of ``mount.end``."""
    options, kernel, held, before, core = mount.options, mount.kernel, mount.held, mount.before, parts.core
    operations, native, make_prompt = handlers
    if REGISTRY.is_timing:
        metrics.time_handlers(operations)
    mount.end.defer()
    covers = False
    if held is not None and before is None:
        if held.inheritance.replaces:
            _require_dead(options.mountpoint, held.inheritance)
            covers = not any(one.point == options.mountpoint and one.is_placeholder for one in mountinfo.mounts())
            if not covers:
                await _unmount(options.mountpoint, "-z")
        held.begins(root.ino)
    resumed = None if held is None or before is None else takeover.Resumed(held, operations, fuse_options(options))
    ours = written.device = _begin(options, operations, covers=covers) if resumed is None else resumed.ours
    covered = mountinfo.covered_by(ours, options.mountpoint, mountinfo.mounts())
    try:
        descriptor = _fuse_descriptor() if resumed is None else resumed.descriptor
        loop = request_loop.install(descriptor, loader.shim)
        if resumed is None:
            kernel.attach(descriptor, root.node)
        core.cache.shared.withdraw_all()  # they were offered under the cluster's numbers
        mount.handles.mount_at(root)

        async def begun() -> None:
            await operations.begun.wait()
            _check_extension(options.mountpoint)
            name_caching.begin(options.table, kernel, core, held, root, operations.init_body)
            entry_s, attr_s = name_caching.timeouts(options.table)
            loader.shim.keep_names(entry_s if kernel.keeps_names else 0.0, attr_s)
            loader.shim.use_threads(options.receivers)
            if resumed is not None:
                resumed.switch()
                return
            await _complete_mount(options)
            if held is not None:
                mounted = Mounted(operations.init_body, ours, root.ino, options.table.no_lock)
                takeover.began(held, mounted, descriptor, must_survive=options.table.holder)
            log.info("%s is mounted", options.mountpoint)

        async with mount.guarding():
            await _serve_kernel(mount, ours, native.running(make_prompt(loop.make_way)), begun, loop.ended, parts)
    finally:
        with trio.CancelScope(shield=True):
            await kernel.detach()
            pyfuse3.close(unmount=resumed is None and not covers and _is_on_top(options.mountpoint, ours))
            if _is_on_top(options.mountpoint, ours):  # libfuse leaves a mount whose connection was aborted
                await _unmount(options.mountpoint, "-z")
            try:
                remove_covered(options.mountpoint, covered)
            except ShoalError as error:
                log.warning("a dead mount is left: %s", error)


async def _serve_kernel(
    mount: _Mount,
    ours: str,
    taken: AbstractAsyncContextManager[None],
    begun: Callable[[], Awaitable[None]],
    ended: trio.Event,
    parts: Parts,
) -> None:
    """Serve until the filesystem is unmounted; at the end this unmounts it. ``begun`` returns when it can be used.

    No thread of this process may access the filesystem that it serves. SIGKILL does not end a thread that waits for an
    answer of its own mount. Then the process would not end either, and every access to the mount point would hang.
    """
    mountpoint, is_judged = mount.options.mountpoint, trio.Event()

    def backlog() -> tuple[int]:
        return (-parts.core.files.progress(),)

    async with trio.open_nursery() as nursery:

        async def serve() -> None:
            async with taken:
                await pyfuse3.main(max_tasks=1)
            await is_judged.wait()
            nursery.cancel_scope.cancel()

        async def unmount() -> None:
            """Unmount while requests are still answered, so that the kernel can write its pages."""
            await mount.end.asked.wait()
            if not ended.is_set() and not await until_stalled(partial(_collect_stores, mount, parts), backlog):
                mount.losses.add("stores to mapped files may be lost: the kernel could not write them back")
            elif _is_on_top(mountpoint, ours):
                await until_stalled(partial(_unmount, mountpoint), backlog)
            nursery.cancel_scope.cancel()

        async def drain() -> None:
            """The kernel does not wait for RELEASE, whose handler may wait minutes for the cluster. The last commit
            takes over its work, and reports progress and losses."""
            await ended.wait()
            if await _stays_mounted(mountpoint, ours):
                mount.losses.add(_ABORTED)
            is_judged.set()
            await trio.sleep(_DRAIN_S)
            nursery.cancel_scope.cancel()

        nursery.start_soon(drain)
        nursery.start_soon(serve)
        nursery.start_soon(unmount)
        await begun()
        if ours:
            held = mount.held
            nursery.start_soon(
                _run_abort_helper, ours, held.inheritance.supervisor_pid if held and held.survives else 0
            )
        mount.task_status.started()


async def _collect_stores(mount: _Mount, parts: Parts) -> Literal[True]:
    """A mapping keeps the mount busy, so the kernel would not write its pages for the unmount."""
    mapped = MappedPages(mount.handles, mount.kernel, parts.vfs.files)
    for ino in mount.handles.open_for_writing():
        while mount.handles.mappings.is_mappable(ino) and not await mapped.collect(ino):
            log.info("inode %d: waiting for the kernel to write its mapped pages", ino)
    return True


async def _run_abort_helper(device: str, supervisor_pid: int) -> None:
    """Run the helper until cancelled.

    This uses Popen because trio would start it from a worker thread, and the helper would take the end of that thread
    for the end of the mount.
    """
    command, nothing = abort_helper.command(device, supervisor_pid), subprocess.DEVNULL
    try:
        process = subprocess.Popen(command, stdin=nothing, stdout=nothing, stderr=nothing, cwd="/", process_group=0)  # noqa: ASYNC220 - see above
        try:
            await trio.sleep(_ABORT_HELPER_S)
            if (code := process.poll()) is not None:
                raise OSError(code, os.strerror(code))
            await trio.sleep_forever()
        finally:
            process.kill()
            process.wait()
    except OSError as error:
        log.info("cannot use /sys/fs/fuse/connections, so programs may hang if the mount is killed: %s", error.strerror)


async def _complete_mount(options: MountOptions) -> None:
    """What follows the kernel's INIT. Raises UserError."""
    _set_read_ahead(options.mountpoint)
    for limit in kernel_limits.limits_of(os.uname().release):
        log.info("before Linux %s: %s", limit.before, limit.cost)
    if not (loader.shim.granted() or 0) & InitFlags.HAS_SYNCFS:
        log.info("sync and syncfs do not reach this mount: that takes root, and Linux 7.4 (FUSE protocol 7.47)")
    if options.table.no_symfollow:
        await _forbid_symlinks(options)
    await _register(options.mountpoint)


async def _register(mountpoint: str) -> None:
    """Mark the mount as one that needs the network, see `host/shutdown_order.py`."""
    mounted = mountinfo.mounted_at(mountpoint, mountinfo.mounts())
    if mounted is not None and (command := shutdown_order.registration(mounted)):
        done = await trio.run_process(command, check=False, capture_stderr=True)
        if done.returncode:
            why = done.stderr.decode(errors="replace").strip()
            log.warning("%s: umount and systemd will not wait for this mount: use `shoal umount`: %s", mountpoint, why)


def _begin(options: MountOptions, operations: Operations, *, covers: bool) -> str:
    """Mount the filesystem, with ``covers`` over a dead one. Returns its device (major:minor). Raises UserError."""
    where, chosen = options.mountpoint, fuse_options(options)
    try:
        if covers:
            where = f"/dev/fd/{replacement.cover(options.source, where, FSTYPE, chosen)}"
        pyfuse3.init(operations, where, chosen)
    except (RuntimeError, OSError) as error:
        raise UserError(f"mount: {options.mountpoint}: {error}: run `shoal doctor`; {IN_CONTAINER}") from error
    mounted = mountinfo.mounted_at(options.mountpoint, mountinfo.mounts())
    return "" if mounted is None else mounted.device  # the filesystem was unmounted again already


def _is_on_top(mountpoint: str, ours: str) -> bool:
    """Whether the topmost mount there is this one. After ``umount -l`` it can be another one, which must stay. (The
    device number is not reused while any program uses the mount.)"""
    mounted = mountinfo.mounted_at(mountpoint, mountinfo.mounts())
    return mounted is not None and mounted.device == ours


async def _stays_mounted(mountpoint: str, ours: str) -> bool:
    """Whether the filesystem stays mounted after its connection has ended.

    This waits briefly, because ``umount -f`` ends the connection a moment before it unmounts.
    """
    with trio.move_on_after(_FORCED_UMOUNT_S):
        while _is_on_top(mountpoint, ours):  # noqa: ASYNC110 - once in the life of a mount
            await trio.sleep(_FORCED_UMOUNT_S / 100)
    return _is_on_top(mountpoint, ours)


async def _unmount(mountpoint: str, *options: str) -> None:
    """Unmount as a user would. A mount that is in use stays, and the programs that use it get errors."""
    done = await trio.run_process(["fusermount3", "-u", *options, mountpoint], check=False, capture_stderr=True)
    if done.returncode:
        log.warning("%s: %s", mountpoint, done.stderr.decode(errors="replace").strip())


async def _forbid_symlinks(options: MountOptions) -> None:
    """Remount with ``nosymfollow``, which libfuse does not know: it is an option of the mount point, not of the
    filesystem. Raises UserError, because the user relies on the option."""
    flags = ["remount", "bind", "nosuid", "nodev", "nosymfollow", *(["ro"] if options.table.read_only else [])]
    flags += ["noexec"] if options.table.no_exec else []
    command = ["mount", "-i", "-o", ",".join(flags), options.mountpoint]
    done = await trio.run_process(command, check=False, capture_stderr=True)
    if done.returncode:
        why = done.stderr.decode(errors="replace").strip()
        raise UserError(f"mount: -o nosymfollow: {why}: it takes root, Linux 5.10 and util-linux 2.37")


def _fuse_descriptor() -> int:
    """The descriptor of the FUSE session, which pyfuse3 does not expose."""
    for name in os.listdir("/proc/self/fd"):
        try:
            if os.readlink(f"/proc/self/fd/{name}") == "/dev/fuse":
                return int(name)
        except FileNotFoundError:
            continue  # the descriptor of the listing itself
    raise AssertionError("a mounted session has /dev/fuse open")


def _check_extension(mountpoint: str) -> None:
    """Raise UserError unless the native extension has seen the kernel's INIT."""
    if loader.shim.granted() is None:
        raise UserError(
            f"mount: {mountpoint}: pyfuse3 calls another libfuse than the native extension: "
            "install both again, with pip's --force-reinstall --no-cache-dir"
        )


def _set_read_ahead(mountpoint: str) -> None:
    """Let the kernel read ahead 1 MiB at a time. By measurement that takes a third less processor time per byte."""
    mounted = mountinfo.mounted_at(mountpoint, mountinfo.mounts())
    if mounted is None:
        return  # the filesystem was unmounted already
    path = f"/sys/class/bdi/{mounted.device}/read_ahead_kb"
    try:
        with open(path, "w", encoding="ascii") as file:
            file.write(str(_READ_AHEAD_KIB))
    except OSError as error:
        log.info("cannot set %s, reads are a little slower: %s", path, error.strerror)
