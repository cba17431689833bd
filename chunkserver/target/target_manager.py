"""Opens the targets of a server, adds others while it runs, and closes those that the cluster has removed.

Adding a directory, in durable order:

1. It becomes a target: ``target.json`` is on disk. After a crash it is an empty target of this cluster, and can be
   added as it is.
2. It is written to the list (target_list.py). After a crash the next start opens and registers it.
3. It registers, with the next heartbeat. After a crash it registers again, and is the same target.
4. The request is answered.

Once the request is answered, the target is there after every restart; else it may be. The metadata service places
nothing on a target before step 3, and what a client stores on it is as durable as anywhere.

Removing begins in the metadata: from then on the target's uuid is refused (``TargetRemoved``). The server learns this
at its next registration. It stops serving the target, and removes it from the list. After a crash before that, the next
start registers it and is refused again. The data stays in the directory, which cannot be used again until it is
emptied.

The server searches for a missing target (target_locations.py) while it runs, and serves it when it is there. It makes a
new one in its place only on request. So it does in the place of a failed target, whose disk was unmounted lazily: until
then that one stays open, because it may have the last copy of a chunk.

A target whose disk hung is closed and opened again once the disk answers, as a restart would do. So every thread of its
earlier life has ended, and it registers with a new epoch and is compared before it counts as up.
"""

import errno
import logging
import math
import os
import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import trio

from shoalfs.base.errors import Overloaded, PosixError, ShoalError, TargetDown, TargetRemoved, UserError
from shoalfs.base.ids import TargetId
from shoalfs.base.limits import (
    DISK_CALL_MS_MAX,
    OPEN_TIMEOUT_MS,
    TARGET_PATH_BYTES_MAX,
    TARGETS_PER_SERVER_MAX,
)
from shoalfs.chunkserver.client.messages import AddTarget, TargetAdded
from shoalfs.chunkserver.objects.bucket import StoreAway, StoredElsewhere
from shoalfs.chunkserver.store import faults
from shoalfs.chunkserver.store.chunk_store import ChunkStore
from shoalfs.chunkserver.store.disk import Disk
from shoalfs.chunkserver.store.index import IndexDamaged
from shoalfs.chunkserver.store.io_watchdog import DiskHangs, Watch, in_time
from shoalfs.chunkserver.store.storage import Storage
from shoalfs.chunkserver.store.target_dir import TargetInUse, check_owner, target_in
from shoalfs.chunkserver.target.object_targets import ObjectTargets
from shoalfs.chunkserver.target.target import DISK_THREADS_PER_TARGET, OBJECT_THREADS_PER_TARGET, Target, open_target
from shoalfs.chunkserver.target.target_list import AddedTarget, AddedTargets
from shoalfs.chunkserver.target.target_locations import TargetLocations, TargetMissing
from shoalfs.chunkserver.target.target_options import TargetOptions, requested
from shoalfs.mds.messages import BEING_OPENED, Remedy
from shoalfs.transport.rpc.service import Call

_log: Final = logging.getLogger("shoal.chunkserver.target_manager")
_REGISTER_S: Final = 15.0  # how long a request to add a target waits for the target's number
_SEARCH_S: Final = 3.0  # between two searches for a missing target
_CALM_S: Final = 2.0  # a disk that hung has to answer for this long; twice as long after each further hang
_CALM_S_MAX: Final = 300.0  # less than the time after which its data is re-replicated
_FORGET_HANG_S: Final = 3600.0


class Failure(NamedTuple):
    """Why a target is not served, and what an operator has to do."""

    reason: str
    remedy: Remedy = Remedy.AS_STATED


def _failure_of(cause: Target | Exception) -> Failure:
    match cause:
        case Target():
            return Failure(cause.failed, cause.remedy)
        case DiskHangs():
            return Failure(str(cause), Remedy.WAIT)
        case UserError() | TargetDown():
            return Failure(str(cause))
    return Failure(str(cause), Remedy.RESTART)


@dataclass(eq=False)
class TargetSet:
    """The targets of one server.

    ``living``: the targets in service, by uuid. ``dead``: path and reason of those that should be and are not.
    ``last``: the uuid of the last target in such a path, if it is known. ``changed`` is set, and replaced, when
    ``living`` has changed.
    """

    living: dict[bytes, Target] = field(default_factory=dict)
    dead: dict[str, Failure] = field(default_factory=dict)
    last: dict[str, bytes] = field(default_factory=dict)
    changed: trio.Event = field(default_factory=trio.Event)

    @property
    def absent(self) -> dict[bytes, Failure]:
        """Targets that this server should have and does not, with the reason."""
        return {
            uuid: self.dead[path] for path, uuid in self.last.items() if path in self.dead and uuid not in self.living
        }

    def note_change(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


@dataclass(eq=False)
class _Open:
    """A target's task. ``ready``: ``target`` is open, or ``error`` says why not. Set ``leave`` to close it."""

    options: TargetOptions
    real_path: str = ""  # without symbolic links
    ready: trio.Event = field(default_factory=trio.Event)
    leave: trio.Event = field(default_factory=trio.Event)
    gone: trio.Event = field(default_factory=trio.Event)
    target: Target | None = None
    error: Exception | None = None
    is_displaced: bool = False  # it has failed, and a new target waits for its path


@dataclass(eq=False)
class _Start:
    """A target to open when the server starts; ``added``: its entry in the list, if any.

    In the end ``target`` is open, or it is shown why not, or the options have a ``mistake``. ``is_late``: the start no
    longer waits for it. ``is_missed``: the server searches for it. ``hanging``: the watch of the last attempt
    that has left a thread behind.
    """

    options: TargetOptions
    added: AddedTarget | None = None
    target: Target | None = None
    mistake: UserError | None = None
    is_late: bool = False
    is_missed: bool = False
    hanging: Watch | None = None


class TargetManager:
    """Made by :func:`open_target_manager`. ``added`` None: there is no file for the list. ``call_ms_max``: a disk hangs
    if one of its calls takes longer. ``share_percent``: how much of each disk its target may fill."""

    def __init__(
        self,
        nursery: trio.Nursery,
        disk: Disk,
        cluster_id: bytes,
        added: AddedTargets | None,
        places: TargetLocations,
        call_ms_max: int,
    ) -> None:
        self.targets = TargetSet()
        self.share_percent = 100
        self._nursery = nursery
        self._disk = disk
        self._cluster_id = cluster_id
        self._added = added
        self._places = places
        self._buckets = ObjectTargets(places.node)
        self._configured: dict[str, TargetOptions] = {}  # by _name() of their path
        self._searches: set[trio.CancelScope] = set()  # for missing targets
        self._call_ms_max = call_ms_max
        self._open: dict[bytes, _Open] = {}
        self._every: set[_Open] = set()  # also those that are not open yet, or not any more
        self._hangs: dict[bytes, tuple[float, float]] = {}  # when each was last reopened, and the next calm period
        self._ending = False
        self._changing = trio.Lock()  # held while a target is opened or closed, and the list is written

    # --- the start ---------------------------------------------------------------------------------------------------

    async def open_configured(self, configured: Sequence[TargetOptions]) -> None:
        """Open the configured and the added targets, all at the same time.

        One whose disk does not answer is left out and shown as failed. Once one is open, the start waits for the others
        until OPEN_TIMEOUT_MS are over. Those with much to recover or a disk that hangs are served when they are open,
        missing ones when they are there. Raises UserError for a mistake in the options, and if none can be opened.
        """
        self._configured = {_name(options.path): options for options in configured}
        starts = [_Start(options) for options in configured]
        starts += [
            _Start(TargetOptions(entry.path, entry.size_limit_bytes, entry.objects), entry)
            for entry in await self._not_configured(configured)
        ]
        done, get_done = trio.open_memory_channel[_Start](len(starts))
        for start in starts:
            self._note_absent(start.options.path, Failure(BEING_OPENED))
            self._nursery.start_soon(self._open_at_start, start, done)
        deadline = trio.current_time() + OPEN_TIMEOUT_MS / 1000
        for _ in starts:
            until = deadline if any(start.target for start in starts) else math.inf
            with trio.move_on_at(until) as waiting:
                await get_done.receive()
            if waiting.cancelled_caught:
                break
        for start in starts:
            if start.mistake is not None:
                raise start.mistake
        for start in starts:
            start.is_late = True  # if it is not done
            if start.target is not None:
                self._serve(start.target)
        if starts and not self.targets.living and not any(start.is_missed for start in starts):
            path, (reason, _) = next(iter(self.targets.dead.items()))
            raise UserError(f"no target can be opened; the first: {path}: {reason}")

    async def _open_at_start(self, start: _Start, done: trio.MemorySendChannel[_Start]) -> None:
        """Open a configured target. This raises nothing: a failure is shown, or stored in ``start``."""
        options = start.options
        try:
            await self.in_time(options.path, partial(self._check_disk, start))
            target = await self._take_in(options)
        except UserError as error:
            if start.is_late or isinstance(error, TargetInUse):
                self._leave_out(options.path, _failure_of(error))
                if _may_pass(error):
                    self._nursery.start_soon(self._search, start)
            else:
                start.mistake = error
        except (TargetDown, OSError, IndexDamaged) as error:
            self._leave_out(options.path, _failure_of(error))
            if _may_pass(error):
                start.hanging = error.watch if isinstance(error, DiskHangs) else None
                start.is_missed = start.hanging is None
                self._nursery.start_soon(self._search, start)
        else:
            if start.is_late:
                self._serve(target)
                _log.info("%s is open and served", target.path)
            start.target = target
        done.send_nowait(start)

    async def in_time[T](self, path: str, work: Callable[[], T]) -> T:
        """Do ``work`` on a disk that may hang. Raises what ``work`` raises, and TargetDown if the disk hangs."""
        watch = Watch(self._call_ms_max)

        def watched() -> T:
            with watch.call("reading its directory"):
                return work()

        return await in_time(watch, path, watched)

    async def _not_configured(self, configured: Sequence[TargetOptions]) -> list[AddedTarget]:
        """The added targets that are not in the configuration."""
        entries = self._added.entries if self._added is not None else ()
        if not entries:
            return []

        def look(real: Callable[[str], str]) -> list[AddedTarget]:
            paths = {real(options.path) for options in configured}
            return [entry for entry in entries if real(entry.path) not in paths]

        try:
            return await self.in_time("the targets", partial(look, os.path.realpath))
        except TargetDown:  # a disk hangs; a target that has two names is found to be in use later
            return look(os.path.abspath)

    def _check_disk(self, start: _Start) -> None:
        """Raise TargetMissing unless the directory has the target that was added, or may become one.

        An empty directory may be the mount point of an unmounted disk: a new target would be on the filesystem below.
        """
        if start.options.objects is not None:
            return
        self._places.check(start.options.path)
        entry = start.added
        if entry is not None:
            found = target_in(self._disk, entry.path)
            if found is None or found.uuid != entry.uuid:
                raise self._places.missing(entry.path, entry.uuid)

    async def _search(self, start: _Start) -> None:
        """Serve a missing target once it is there, unless a new one was made in its place."""
        path = start.options.path
        with trio.CancelScope() as scope:
            self._searches.add(scope)
            while path in self.targets.dead and not self._ending:
                await trio.sleep(_SEARCH_S)
                if start.hanging is not None and start.hanging.under_way:
                    continue  # another attempt would only leave another thread behind
                where = start.options.objects
                if where is not None and (reason := await self._buckets.is_free(path, where)):
                    self.targets.dead[path] = Failure(reason)
                    continue
                async with self._changing:
                    if path in self.targets.dead and not await self._is_found(start):
                        break
        self._searches.discard(scope)

    async def _is_found(self, start: _Start) -> bool:
        """Try again to open the target. Returns False if it is there and cannot be used, so that waiting is useless."""
        path = start.options.path
        try:
            await self.in_time(path, partial(self._check_disk, start))
            with trio.CancelScope(shield=True):  # a target that was opened must be served
                self._serve(await self._take_in(start.options))
        except (UserError, ShoalError, OSError, IndexDamaged) as error:
            if str(error) != self.targets.dead[path].reason:
                self._leave_out(path, _failure_of(error))
            start.hanging = error.watch if isinstance(error, DiskHangs) else None
            return _may_pass(error)
        _log.info("%s is there again and served", path)
        return True

    def _leave_out(self, path: str, failure: Failure) -> None:
        _log.error("target %s is not opened: %s", path, failure.reason)
        self._note_absent(path, failure)

    def _note_absent(self, path: str, failure: Failure) -> None:
        self.targets.dead[path] = failure
        if (uuid := self._places.uuid(path)) is not None:
            self.targets.last[path] = uuid

    # --- adding ------------------------------------------------------------------------------------------------------

    async def answer_add(self, call: Call, request: AddTarget, payload: memoryview) -> TargetAdded:
        """The handler of ADD_TARGET. Raises PosixError and ShoalError with the reason, in one line for the operator."""
        try:
            options = requested(request)
            target = await self.add(options)
        except StoredElsewhere as owned:
            return TargetAdded(TargetId(0), await self._add_standby(options, str(owned)), str(owned))
        except UserError as error:
            raise PosixError(errno.EINVAL, str(error)) from error
        except OSError as error:
            raise PosixError(error.errno or errno.EINVAL, f"{request.path}: {error.strerror}") from error
        except IndexDamaged as error:
            raise TargetDown(f"{request.path}: {error}") from error
        return TargetAdded(target.id, target.uuid)

    async def add(self, options: TargetOptions) -> Target:
        """Make the directory a target of this server, now and after each restart. Returns when it is registered, or,
        with number 0, after _REGISTER_S.

        Raises UserError, OSError, IndexDamaged, TargetDown, TargetRemoved, Overloaded: then it is none. If cancelled,
        it is one or not.
        """
        await self._vacate(options.path)
        async with self._changing:
            await self.in_time(options.path, partial(self._check_new, options))
            options = self._configured.get(_name(options.path), options)  # as after a restart
            with trio.CancelScope(shield=True):  # a target that was opened must also be in the list, or be closed again
                target = await self._take_in(options)
                try:
                    await trio.to_thread.run_sync(self._write_down, options, target.uuid)
                except BaseException:
                    await self._close(target)
                    raise
                self._serve(target)
        _log.info("%s was added", target.path)
        with trio.move_on_after(_REGISTER_S):
            await target.enrolled.wait()
        if target.refused is not None:
            raise target.refused
        return target

    async def _vacate(self, path: str) -> None:
        """Have a failed target closed, if another directory is in its place. Raises UserError, OSError, TargetDown."""
        for uuid, opened in list(self._open.items()):
            is_there = _name(opened.options.path) == _name(path) and opened.options.objects is None
            if is_there and opened.target is not None and opened.target.failed:
                await self.in_time(path, partial(self._places.check, path, on_request=True))
                found = await self.in_time(path, partial(target_in, self._disk, path))
                if found is None or found.uuid != uuid.hex():
                    opened.is_displaced = True
                    with trio.move_on_after(_REGISTER_S):
                        await opened.gone.wait()

    def is_displaced(self, uuid: bytes) -> bool:
        return self._open[uuid].is_displaced

    def retire(self, uuid: bytes) -> None:
        """Stop serving a target that :meth:`is_displaced`, and close it."""
        target = self.targets.living.pop(uuid)
        _log.warning(
            "%s: another directory is in the place of the failed target %d: closing that", target.path, target.id
        )
        self._note_absent(target.path, _failure_of(target))
        self._nursery.start_soon(self._close, target)

    async def _add_standby(self, options: TargetOptions, owned: str) -> bytes:
        """Serve an object store once its owner stops responding. Returns the target's uuid."""
        uuid = self._buckets.uuid(options.path)
        await trio.to_thread.run_sync(self._write_down, options, uuid)
        if options.path not in self.targets.dead:
            self.targets.dead[options.path] = Failure(owned)
            self._nursery.start_soon(self._search, _Start(options))
        return uuid

    def _check_new(self, options: TargetOptions) -> None:
        path = options.path
        if self._added is None:
            raise UserError(
                "this chunkserver was started without a configuration file, so it cannot record new targets: start "
                "it with --config, or with one more --target"
            )
        if not os.path.isabs(path) or "\0" in path or len(os.fsencode(path)) > TARGET_PATH_BYTES_MAX:
            raise UserError(f"{path[:100]!r}: expected an absolute path of at most {TARGET_PATH_BYTES_MAX} bytes")
        if len(self.targets.living) >= TARGETS_PER_SERVER_MAX:
            raise Overloaded(f"a chunkserver has at most {TARGETS_PER_SERVER_MAX} targets")
        real = os.path.realpath(path)
        for opened in list(self._open.values()):
            target, other = opened.target, opened.real_path
            if target is None:
                continue
            if real == other and target.failed:
                remedy = "for a new disk there, first unmount the old one with `umount -l`"
                raise UserError(f"{path} has the failed target {target.id}: {remedy}")
            if real == other:
                raise UserError(f"{path} is target {target.id} of this chunkserver already")
            if os.path.commonpath((real, other)) in (real, other):
                raise UserError(
                    f"{path} and target {target.id} in {target.path} lie within one another: use another one"
                )
        if options.objects is not None:
            os.makedirs(path, mode=0o700, exist_ok=True)
        try:
            self._disk.list_dir(path)
        except FileNotFoundError:
            raise UserError(f"{path}: no such directory on this chunkserver's machine: make it first") from None
        except NotADirectoryError:
            raise UserError(f"{path} is no directory") from None
        check_owner(self._disk, path)
        if options.objects is None:
            self._places.check(path, on_request=True)

    def _write_down(self, options: TargetOptions, uuid: bytes) -> None:
        assert self._added is not None
        if _name(options.path) not in self._configured:  # a configured path has its entry there
            self._added.put(AddedTarget(options.path, uuid.hex(), options.size_limit_bytes, options.objects))

    # --- after a hang ------------------------------------------------------------------------------------------------

    def may_reopen(self, target: Target) -> bool:
        """Whether its disk hung, and has answered for long enough since, without an error."""
        if target.remedy is not Remedy.WAIT or target.is_stalled:
            return False
        return trio.current_time() - target.hung_s >= self._calm_s(target.uuid)

    def _calm_s(self, uuid: bytes) -> float:
        reopened_s, calm_s = self._hangs.get(uuid, (-math.inf, _CALM_S))
        return calm_s if trio.current_time() - reopened_s < _FORGET_HANG_S else _CALM_S

    def reopen(self, uuid: bytes) -> None:
        """Stop serving the target now, and serve it again when it is open."""
        self._hangs[uuid] = trio.current_time(), min(2 * self._calm_s(uuid), _CALM_S_MAX)
        target, options = self.targets.living.pop(uuid), self._open[uuid].options
        _log.warning("%s: its disk answers again: reopening the target", target.path)
        self.targets.dead[options.path], self.targets.last[options.path] = Failure(BEING_OPENED), uuid
        self.targets.note_change()
        self._nursery.start_soon(self._reopen, target, options)

    async def _reopen(self, target: Target, options: TargetOptions) -> None:
        with trio.CancelScope(shield=True):
            while not await target.stop() and not self._ending:  # it hangs again; closed now, it would stay locked
                self.targets.dead[options.path] = _failure_of(target)
                await trio.sleep(target.watch.look_s)
            await self._close(target)
        if options.objects is None and target.remedy is not Remedy.WAIT:
            self._leave_out(options.path, _failure_of(target))  # one of its last calls has failed
            return
        same = AddedTarget(options.path, target.uuid.hex(), options.size_limit_bytes, options.objects)
        await self._search(_Start(options, same, hanging=target.watch))

    # --- deregistering -----------------------------------------------------------------------------------------------

    def withdraw(self, uuid: bytes) -> None:
        """Stop serving a target that another server has taken over, and search for it: that server may stop responding
        later."""
        self._nursery.start_soon(self._stand_by, self.targets.living.pop(uuid))

    async def _stand_by(self, target: Target) -> None:
        options = self._open[target.uuid].options
        self.targets.dead[options.path] = Failure(target.withdrawn)
        async with self._changing:
            with trio.CancelScope(shield=True):
                await self._close(target)
        await self._search(_Start(options))

    def let_go(self, uuid: bytes, refusal: TargetRemoved) -> None:
        """Stop serving a target that the cluster has removed. If it was added here, it is not opened again. It is
        closed in the background, because its disk may hang and the other targets must not wait for that."""
        self._nursery.start_soon(self._forget, self.targets.living.pop(uuid), refusal)

    async def _forget(self, target: Target, refusal: TargetRemoved) -> None:
        uuid = target.uuid
        async with self._changing:
            was_added = self._added is not None and any(entry.uuid == uuid.hex() for entry in self._added.entries)
            with trio.CancelScope(shield=True):
                await self._close(target)
                await trio.to_thread.run_sync(self._places.forget, target.path)
                if was_added:
                    assert self._added is not None
                    try:
                        await trio.to_thread.run_sync(self._added.drop, uuid.hex())
                    except OSError as error:  # the next start is refused again
                        _log.error(
                            "%s: cannot remove %s from the list of targets: %s", self._added.path, target.path, error
                        )
            if not was_added:
                self.targets.dead[target.path] = Failure(
                    "was removed from the cluster: take it out of the configuration"
                )
            target.refuse(refusal)
        _log.warning("%s was removed from the cluster: no longer served", target.path)

    async def _close(self, target: Target) -> None:
        opened = self._open.pop(target.uuid)
        await target.stop()
        opened.leave.set()
        await opened.gone.wait()

    def close_all(self) -> None:
        """Begin to put all targets on disk and close them. None may be in use."""
        self._ending = True
        for scope in self._searches:
            scope.cancel()
        for opened in self._every:
            opened.leave.set()

    # --- the task of one target ---------------------------------------------------------------------------------------

    async def _take_in(self, options: TargetOptions) -> Target:
        """Open a target, without serving it yet. Raises UserError, TargetDown, OSError, IndexDamaged."""
        opened = _Open(options)
        self._every.add(opened)
        if self._ending:
            opened.leave.set()
        self._nursery.start_soon(self._hold, options, opened)
        with trio.CancelScope(shield=True):  # a store that is being opened cannot be interrupted
            await opened.ready.wait()
        if opened.error is not None:
            raise opened.error
        target = opened.target
        if target is None:  # its task has raised an error that ends the server
            raise TargetDown(f"{options.path} is not open")
        if (other := self._open.get(target.uuid)) is not None:  # a copied target has a lock of its own
            opened.leave.set()
            assert other.target is not None
            raise UserError(f"{options.path} is a copy of the target in {other.target.path}: use an empty directory")
        self._open[target.uuid] = opened
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._places.note, target.path, opened.real_path, target.uuid)
        return target

    def _serve(self, target: Target) -> None:
        """Put a target into service: from now on it registers and gets requests."""
        self.targets.living[target.uuid] = target
        self.targets.dead.pop(target.path, None)
        self.targets.last.pop(target.path, None)
        self.targets.note_change()

    async def _hold(self, options: TargetOptions, opened: _Open) -> None:
        """Keep a target open until ``leave`` is set. It is shielded from cancellation, because requests may be using
        it. target.py limits the time that its disk may take."""

        def open_store(watch: Watch) -> Storage:
            with watch.call("reading its directory"):
                opened.real_path = os.path.realpath(options.path)
            on_disk = partial(ChunkStore, share_percent=lambda: self.share_percent)
            make = on_disk if options.objects is None else self._buckets.at(options.path, options.objects).open
            return make(
                self._disk,
                options.path,
                cluster_id=self._cluster_id,
                fresh_uuid=(options.uuid_prefix + secrets.token_bytes(16))[:16],
                clock_ns=time.time_ns,
                size_limit_bytes=options.size_limit_bytes,
                watch=watch,
            )

        with trio.CancelScope(shield=True):
            try:
                threads = DISK_THREADS_PER_TARGET if options.objects is None else OBJECT_THREADS_PER_TARGET
                async with open_target(open_store, self._call_ms_max, threads) as opened.target:
                    opened.ready.set()
                    await opened.leave.wait()
            except (UserError, ShoalError, OSError, IndexDamaged) as error:
                if opened.target is not None:
                    raise
                opened.error = error
            finally:
                opened.ready.set()
                opened.gone.set()
                self._every.discard(opened)


def _name(path: str) -> str:
    """One name for all ways to write the path. Does not access the disk."""
    return os.path.abspath(path)


def _may_pass(error: Exception) -> bool:
    """Whether a target that cannot be opened now may open later, without an operator. One that is in use may be locked
    by an earlier server, whose process lasts until the disk answers."""
    is_waiting = isinstance(error, TargetMissing | StoreAway | DiskHangs | TargetInUse)
    return is_waiting or faults.meaning(error) is faults.Meaning.SHORTAGE


@asynccontextmanager
async def open_target_manager(
    disk: Disk,
    cluster_id: bytes,
    added: AddedTargets | None,
    places: TargetLocations,
    call_ms_max: int = DISK_CALL_MS_MAX,
) -> AsyncIterator[TargetManager]:
    """All targets are put on disk and closed at the end of the ``with`` block. None may be in use then."""
    async with trio.open_nursery() as nursery:
        manager = TargetManager(nursery, disk, cluster_id, added, places, call_ms_max)
        try:
            yield manager
        finally:
            manager.close_all()
