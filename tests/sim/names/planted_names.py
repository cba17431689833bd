"""Mistakes that can be planted into the protocol of directories that one mount writes to alone
(docs/internals/leases.md): each takes one rule out, and name_world.py must find it."""

from types import SimpleNamespace
from typing import Any

from harness.native.compiled_part import CompiledPart
from shoalfs.fs.data.pending_writes import ClosedBytes, Held
from shoalfs.fs.meta.lease_table import UNKNOWN, LeaseCache
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.pending.changes import PendingChanges
from shoalfs.fs.pending.ownership.directory_leases import DirectoryLeases
from shoalfs.fs.pending.ownership.leased_view import LeasedView
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.kept_times import KeptTimes
from shoalfs.fs.pending.write_recalls import WriteRecalls
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds import messages as m
from shoalfs.mds.leader import service
from shoalfs.mds.leases import coherence
from sim.leases.planted_leases import Patch, Plant

MISTAKES: dict[str, Plant] = {}


def mistake(plant: Plant) -> Plant:
    MISTAKES[plant.__name__] = plant
    return plant


# --- the leader ------------------------------------------------------------------------------------------------------


@mistake
def lookups_do_not_wait_for_the_holder(patch: Patch) -> None:
    real = service._unsettled
    patch.setattr(service, "_unsettled", lambda *given: () if isinstance(given[-1], m.Lookup) else real(*given))


@mistake
def the_lease_is_given_beside_those_who_know_the_names(patch: Patch) -> None:
    real = coherence.Coherence.lease_write

    async def lease_write(self: Any, session: Any, ino: Any, **how: bool) -> Any:
        holders, self.table._names_holders = self.table._names_holders, {}
        try:
            return await real(self, session, ino, **how)
        finally:
            self.table._names_holders = holders

    patch.setattr(coherence.Coherence, "lease_write", lease_write)


# --- the mount -------------------------------------------------------------------------------------------------------


@mistake
def what_was_made_is_not_told_when_it_is_called_back(patch: Patch) -> None:
    async def tell_nothing(self: Any, directory: Any) -> bool:
        return True

    patch.setattr(Commits, "commit_all_in", tell_nothing)


@mistake
def files_are_made_where_names_are_not_all_known(patch: Patch) -> None:
    real = LeasedView.may_make

    def may_make(self: Any, request: Any) -> bool:
        if self._cache.name(request.parent, request.name) is not UNKNOWN:
            return real(self, request)
        return request.parent in self._cache.writes and self._cache.inode(request.parent) is not None

    patch.setattr(LeasedView, "may_make", may_make)


@mistake
def files_are_made_after_it_was_called_back(patch: Patch) -> None:
    real = LeasedView.may_make

    def may_make(self: Any, request: Any) -> bool:
        self._cache.writes.add(request.parent)
        return real(self, request)

    patch.setattr(LeasedView, "may_make", may_make)


@mistake
def a_sync_of_the_directory_does_not_tell(patch: Patch) -> None:
    async def fsyncdir(self: Any, number: int) -> None:
        return None

    patch.setattr(Vfs, "fsyncdir", fsyncdir)


@mistake
def a_sync_of_the_directory_leaves_bytes_out(patch: Patch) -> None:
    async def sync_directory(self: Any, handle: Any, directory: Any) -> None:
        await self._commits.commit_these(self._queue.files.made_in(directory))

    patch.setattr(PendingChanges, "sync_directory", sync_directory)


@mistake
def times_are_told_before_the_commit_that_sets_them(patch: Patch) -> None:
    async def getattr_(self: Any, ino: Any, **how: Any) -> Any:
        return self.seen(await self._metadata.getattr(ino, **how))

    patch.setattr(Attributes, "getattr", getattr_)
    patch.setattr(KeptTimes, "keep_times", lambda self, inode: None)


@mistake
def files_in_chunks_are_told_of_without_them(patch: Patch) -> None:
    patch.setattr(ClosedBytes, "held", lambda self: Held(self.data or b""))


@mistake
def mutations_overtake_what_was_made(patch: Patch) -> None:
    async def settle(self: Any, request: Any) -> None:
        return None

    patch.setattr(Commits, "settle", settle)


# --- the native extension ---------------------------------------------------------------------------------------------


@mistake
def the_compiled_part_goes_on_after_the_lease_was_called_back(patch: Patch) -> None:
    real = LeaseCache.drop_write

    def drop_write(self: Any, *inos: Any) -> None:
        self._on_write_gone = lambda inos: None
        real(self, *inos)

    patch.setattr(LeaseCache, "drop_write", drop_write)


@mistake
def a_new_leader_is_not_told_of_what_the_compiled_part_made(patch: Patch) -> None:
    def unwritten(self: Any) -> Any:
        dirty = (ino for ino in self._cache.writes | self._owed if self._files.is_dirty(ino))
        return (*dirty, *self._queue.files.directories)

    patch.setattr(WriteRecalls, "_unwritten", unwritten)
    patch.setattr(MetadataCache, "drop_everything", _drops_without_revoking(MetadataCache.drop_everything))


def _drops_without_revoking(real: Any) -> Any:
    def drop_everything(self: Any) -> Any:
        listener = self._listener
        self._listener = SimpleNamespace(revoke=lambda directory: None)
        absent = real(self)
        self._listener = listener
        return absent

    return drop_everything


@mistake
def the_compiled_part_is_not_told_of_names_that_are_there(patch: Patch) -> None:
    patch.setattr(LeasedView, "names_in", lambda self, directory: [])


@mistake
def a_sync_of_the_directory_forgets_the_compiled_part(patch: Patch) -> None:
    real = CompiledPart.give

    def give(self: Any, node: int = 0, *, changes: bool = False) -> None:
        if node not in self.granted:
            real(self, node, changes=changes)

    patch.setattr(CompiledPart, "give", give)


@mistake
def the_compiled_part_makes_files_when_leases_are_over(patch: Patch) -> None:
    patch.setattr(CompiledPart, "believes", lambda self: True)
    release = DirectoryLeases._release_unused  # it would give the lease back
    patch.setattr(DirectoryLeases, "_release_unused", lambda self: self._metadata.left_s() and release(self))
    patch.setattr(MetadataCache, "drop_everything", _drops_without_revoking(MetadataCache.drop_everything))
