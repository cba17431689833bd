"""Mistakes that can be planted into the protocol of write leases (docs/internals/leases.md): each takes one rule out of
the code under test, and the checker of file_world.py must find it. Two of them it had found by itself: these are
marked.

A switch patches until the test ends. What proves that each is found is `test_file_leases_sim.py`.
"""

from collections.abc import Callable
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from shoalfs.fs.data.appends import Appends
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.meta.lease_table import Asking
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.page_versions import PageVersions
from shoalfs.fs.pending.write_recalls import WriteRecalls
from shoalfs.fs.vfs.file_writes import FileWrites
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.leases.coherence import Coherence
from shoalfs.mds.leases.lease_table import LeaseTable
from shoalfs.mds.leases.recalls import Recalls
from shoalfs.mds.leases.session_table import SessionTable

Patch = pytest.MonkeyPatch
Plant = Callable[[Patch], None]
MISTAKES: dict[str, tuple[Plant, tuple[str, ...]]] = {}
"""With the faults among which each is looked for."""


def mistake(*causes: str) -> Callable[[Plant], Plant]:
    def note(plant: Plant) -> Plant:
        MISTAKES[plant.__name__] = (plant, causes)
        return plant

    return note


# --- the leader ------------------------------------------------------------------------------------------------------


@mistake()
def a_write_lease_is_given_beside_readers(patch: Patch) -> None:
    real = LeaseTable.lease_write

    def lease_write(self: Any, session: Any, ino: Any) -> bool:
        readers, self._inode_holders = self._inode_holders, {}
        try:
            return real(self, session, ino)
        finally:
            self._inode_holders = readers

    patch.setattr(LeaseTable, "lease_write", lease_write)


@mistake()
def readers_may_cache_what_somebody_writes(patch: Patch) -> None:
    real = LeaseTable.lease_inode

    def lease_inode(self: Any, session: Any, ino: Any, own: Any = None) -> bool:
        writers, self._writers = self._writers, {}
        try:
            return real(self, session, ino, own)
        finally:
            self._writers = writers

    patch.setattr(LeaseTable, "lease_inode", lease_inode)


@mistake()
def a_question_does_not_wait_for_written_bytes(patch: Patch) -> None:
    patch.setattr(Coherence, "must_settle", lambda self, session, ino, name=None: False)


@mistake()
def a_second_writer_is_not_in_the_way_of_the_first(patch: Patch) -> None:
    real, real_drop = LeaseTable.begin, LeaseTable.drop_write

    def begin(self: Any, *arguments: Any, **options: Any) -> Any:
        change = real(self, *arguments, **options)
        change.writers.clear()
        return change

    def drop_write(self: Any, session: Any, ino: Any) -> None:
        real_drop(self, self._writers.get(ino, session), ino)

    patch.setattr(LeaseTable, "begin", begin)
    patch.setattr(LeaseTable, "drop_write", drop_write)


@mistake("cut", "stop")
def a_writer_that_is_silent_is_not_waited_for(patch: Patch) -> None:
    async def wait_briefly(self: Any, session: Any, ino: Any, done: Callable[[], None], *_: Any) -> None:
        with trio.move_on_after(0.3):
            await self._write_back(session, ino, lambda: None, 0, 0.0)
        done()

    patch.setattr(Recalls, "write_back", lambda self, *recall: self._nursery.start_soon(wait_briefly, self, *recall))


@mistake("leader", "crash")
def a_new_leader_does_not_wait_for_reports(patch: Patch) -> None:
    patch.setattr(SessionTable, "in_grace", lambda self, besides: False)


@mistake("leader", "crash")
def a_new_leader_does_not_believe_who_keeps_what(patch: Patch) -> None:
    patch.setattr(Coherence, "restore_writes", lambda self, session, inodes: None)


# --- the mount -------------------------------------------------------------------------------------------------------


@mistake()
def a_lease_that_is_called_back_is_used_on(patch: Patch) -> None:
    real = WriteRecalls.handle_write_back

    async def handle(self: Any, request: Any) -> m.WrittenBack:
        kept = set(self._cache.writes)
        answer = await real(self, request)
        self._cache.writes |= kept
        return answer

    patch.setattr(WriteRecalls, "handle_write_back", handle)


@mistake()
def written_back_is_said_before_it_is_done(patch: Patch) -> None:
    async def handle(self: Any, request: Any) -> m.WrittenBack:
        self._cache.drop_write(request.ino)
        self._nursery.start_soon(self._commit_kept, request.ino)
        await trio.lowlevel.checkpoint()
        return m.WrittenBack(done=True)

    patch.setattr(WriteRecalls, "handle_write_back", handle)


@mistake()
def a_grant_that_comes_late_is_believed(patch: Patch) -> None:
    """Although it was called back while it was on its way."""
    grants_come_late(patch)
    patch.setattr(Asking, "may_learn_write", lambda self, ino: True)


def grants_come_late(patch: Patch) -> None:
    """No mistake: a reply is usually processed before the next message, but nothing promises that."""
    real = MetadataCache.read_in_session

    async def read(self: Any, method: Any, request: Any) -> Any:
        reply = await real(self, method, request)
        if method is m.LEASE_WRITE:
            await trio.sleep(0.05)
        return reply

    patch.setattr(MetadataCache, "read_in_session", read)


@mistake("leader", "crash")
def a_new_leader_is_not_told_what_is_kept(patch: Patch) -> None:
    patch.setattr(WriteRecalls, "kept", lambda self: ())

    async def meet(self: Any) -> None:
        self.core.metadata.drop_everything()
        await trio.lowlevel.checkpoint()

    patch.setattr(Parts, "meet_new_leader", meet)


@mistake("leader", "crash", "reset")
def a_commit_that_was_called_back_ends_with_the_connection(patch: Patch) -> None:
    """Found. The commit was cut short, of what was being committed no new leader knew, and it was repeated later."""

    async def handle(self: Any, request: Any) -> m.WrittenBack:
        if request.session != self._session.session:
            return m.WrittenBack(done=True)
        self._cache.drop_write(request.ino)
        with trio.move_on_after(self._session.ttl_ms * 0.2 / 1000):
            await self._commit_kept(request.ino)
        return m.WrittenBack(done=True)

    patch.setattr(WriteRecalls, "handle_write_back", handle)


@mistake("evict", "cut", "stop")
def a_lost_session_is_no_matter_to_what_was_written(patch: Patch) -> None:
    patch.setattr(FileTable, "lose_all", lambda self, error: None)
    change = MdsClient.change
    patch.setattr(MdsClient, "change", lambda self, *arguments: change(self, *arguments[:4]))


# --- files -----------------------------------------------------------------------------------------------------------


@mistake()
def a_close_reports_an_open_that_is_under_way(patch: Patch) -> None:
    """Found. The last close of another handle was told after the open, and took its write lease with it."""
    real = OpenFiles._ask_open

    async def ask(self: Any, who: Any, ino: Any, access: int) -> Any:
        self.unhold(ino, None)
        try:
            return await real(self, who, ino, access)
        finally:
            self._handles.hold(ino)

    patch.setattr(OpenFiles, "_ask_open", ask)


@mistake()
def a_close_does_not_commit(patch: Patch) -> None:
    async def flush(self: Any, number: int, **_: Any) -> None:
        await trio.lowlevel.checkpoint()

    patch.setattr(OpenFiles, "flush", flush)


@mistake()
def pages_are_good_at_every_open(patch: Patch) -> None:
    patch.setattr(PageVersions, "still_good", lambda self, inode: True)
    real = OpenFiles.open

    async def open_(self: Any, *args: Any) -> Any:
        number, caching = await real(self, *args)
        return number, replace(caching, keep=True)

    patch.setattr(OpenFiles, "open", open_)
    patch.setattr(MetadataCache, "getattr", _remembered(MetadataCache.getattr))


def _remembered(real: Any) -> Any:
    """Answers of the leader are used again for half a second, whatever it said of leases."""

    async def getattr_(self: Any, ino: Any, **how: Any) -> Any:
        known = self.__dict__.setdefault("planted_answers", {}).get(ino)
        if known is not None and trio.current_time() < known[0] + 0.5:
            return known[1]
        inode = await real(self, ino, **how)
        self.planted_answers[ino] = (trio.current_time(), inode)
        return inode

    return getattr_


@mistake()
def an_append_goes_where_this_mount_believes_the_end_to_be(patch: Patch) -> None:
    real = FileWrites.write

    async def write(
        self: Any, number: int, offset: int, data: Any, flags: int | None = None, keeps_set_id: bool = False
    ) -> int:
        handle = self._handles.file(number)
        if not handle.append:
            return await real(self, number, offset, data, flags, keeps_set_id)
        await handle.file.write(handle.file.size_bytes, data)
        await handle.file.flush(durable=False)
        return len(data)

    patch.setattr(FileWrites, "write", write)


@mistake()
def appends_are_kept_without_the_lease(patch: Patch) -> None:
    real = FileWrites._append

    async def append(self: Any, handle: Any, data: Any, **how: Any) -> int:
        end_bytes = handle.file.size_bytes
        return end_bytes if handle.file.append_in_memory(data) else await real(self, handle, data, **how)

    patch.setattr(FileWrites, "_append", append)


@mistake()
def appends_during_a_commit_count_as_committed(patch: Patch) -> None:
    real = Appends.commit

    async def commit(self: Any, *arguments: Any) -> None:
        await real(self, *arguments)
        self.clear()

    patch.setattr(Appends, "commit", commit)
