"""Races with the kernel that mounts have had. Each takes one rule out of the code under test, until the test ends."""

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from shoalfs.fs.fuse.kernel_cache import KernelCache
from shoalfs.fs.fuse.last_pages import LastPages
from shoalfs.fs.meta.changing_files import ChangingFiles
from shoalfs.fs.meta.expiring_names import ExpiringNames
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.replies_in_flight import RepliesInFlight
from shoalfs.fs.pending.queue.kept_times import KeptTimes
from shoalfs.fs.vfs.attributes import Attributes
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.fs.vfs.vfs import Vfs
from shoalfs.mds.leases.older_names import OlderNames

Patch = pytest.MonkeyPatch


class Mistake(NamedTuple):
    plant: Callable[[Patch], None]
    race: str
    symptom: str  # a pattern for what the checker says
    first_seed: int


MISTAKES: dict[str, Mistake] = {}


def mistake(race: str, symptom: str, first_seed: int) -> Callable[[Any], None]:
    def note(plant: Any) -> None:
        MISTAKES[plant.__name__] = Mistake(plant, race, symptom, first_seed)

    return note


async def _nothing(*arguments: object, **options: object) -> None:
    pass


@mistake("reopen", r"record .* read b'1-", 0)
def only_the_first_opener_drops_old_pages(patch: Patch) -> None:
    def add(self: Any, file: Any, flags: int, real: Any = OpenFiles._add, *, keep: bool) -> int:
        self.fresh.add(file.ino)
        return real(self, file, flags, keep=keep)

    patch.setattr(OpenFiles, "_add", add)


@mistake("follow", r"record .* read b'\\x00", 0)
def a_larger_size_overtakes_a_short_read(patch: Patch) -> None:
    patch.setattr(ChangingFiles, "is_dropping", lambda self, ino: False)


@mistake("follow_on_one_mount", r"record .* read b'\\x00", 18)
def the_file_grows_while_a_reader_has_the_dropped_last_page(patch: Patch) -> None:
    patch.setattr(LastPages, "wait", _nothing)


@mistake("follow", r"record .* read None", 7)
def the_size_is_left_to_a_reply_that_may_be_discarded(patch: Patch) -> None:
    patch.setattr(ChangingFiles, "_extend", _nothing)
    patch.setattr(ChangingFiles, "_is_up_to_date", lambda self, inode: not self.is_dropping(inode.ino))


@mistake("names", "entries", 10)
def attributes_of_a_directory_are_installed_after_a_create(patch: Patch) -> None:
    patch.setattr(Vfs, "changed", lambda self, *inos: None)


@mistake("rebuild", "mode", 10)
def a_recall_misses_an_inode_that_is_built_late(patch: Patch) -> None:
    def replies(self: Any, real: Any = RepliesInFlight._replies) -> Any:
        for reply in real(self):
            reply.inodes = reply.inodes if reply.is_unconditional else ()
            yield reply

    patch.setattr(RepliesInFlight, "_replies", replies)


@mistake("open_names", "^b'.'", 16)
def listings_in_flight_are_noted_after_the_wait_for_pages(patch: Patch) -> None:
    async def wait(self: Any, overtaken: Any, within_s: float, real: Any = RepliesInFlight.wait) -> None:
        for one in overtaken:
            one.has_names &= not self._has_asked_again(one.reply)
        await real(self, overtaken, within_s)

    patch.setattr(RepliesInFlight, "wait", wait)


@mistake("expiring_names", "^b'.'", 0)
def a_recall_does_not_wait_for_names_to_expire(patch: Patch) -> None:
    patch.setattr(ExpiringNames, "wait_out", _nothing)


@mistake("expiring_unused", "^b'.'", 1)
def names_count_as_expired_at_the_next_tick(patch: Patch) -> None:
    def begin_expiry(self: ExpiringNames, followed: object) -> None:
        self._expired_tick = self._ticks

    patch.setattr(ExpiringNames, "_begin_expiry", begin_expiry)


@mistake("expiring_rename", "^b'.'", 0)
def a_renamed_name_keeps_its_timeout_unnoticed(patch: Patch) -> None:
    patch.setattr(ExpiringNames, "moved", _nothing)


@mistake("expiring_beside_additions", "^b'.'", 1)
def older_names_are_not_recalled(patch: Patch) -> None:
    def concerned(self: Any, txn: Any, name: Any, holders: Any, *, only_adds: bool) -> Any:
        return {one for one in holders if not self.has(one, name[0])}

    patch.setattr(OlderNames, "concerned", concerned)


@mistake("beside_additions", "^b'", 1)
def missing_names_stay_under_a_reduced_lease(patch: Patch) -> None:
    patch.setattr(LeaseCache, "reduce", lambda self, directory: None)


@mistake("poll", "mode", 88)
def overtaken_attributes_are_cached_under_the_newer_lease(patch: Patch) -> None:
    real = Attributes.attributes_left_s
    patch.setattr(Attributes, "attributes_left_s", lambda self, ino, version=None: real(self, ino))


@mistake("new_files", "last written", 0)
def a_file_that_is_sent_without_content_is_dated_by_the_leader(patch: Patch) -> None:
    patch.setattr(KeptTimes, "keep_date", lambda self, ino: None)


@mistake("chmods", "mode", 11)
def a_reply_to_setattr_is_taken_for_discarded(patch: Patch) -> None:
    def sent(
        self: Any,
        thread: int,
        inodes: Any,
        real: Any = RepliesInFlight.sent,
        *,
        is_unconditional: bool = False,
        **_: int,
    ) -> bool:
        return real(self, thread, () if is_unconditional else inodes)

    patch.setattr(RepliesInFlight, "sent", sent)


@mistake("follow_and_chmod", "record", 7)
def the_size_is_raised_before_a_reply_lowers_it_again(patch: Patch) -> None:
    patch.setattr(RepliesInFlight, "may_set_size", lambda *_: False)


@mistake("evict", "mode", 17)
def an_invalidation_is_evicted_with_its_inode(patch: Patch) -> None:
    patch.setattr(KernelCache, "is_recent", lambda self: True)


@mistake("one_mount", "record", 137)
def a_page_that_is_read_again_during_a_write_stays(patch: Patch) -> None:
    patch.setattr(ChangingFiles, "reading", lambda self, ino, start, end: None)
    patch.setattr(ChangingFiles, "writes", lambda self, ino: [])
