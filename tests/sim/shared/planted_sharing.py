"""Mistakes that can be planted into the rules for shared directories and files, each with a history that finds it."""

from functools import partial
from unittest import mock

import trio

from shoalfs.fs.meta.lease_table import Asking, LeaseCache
from shoalfs.fs.pending.ownership.claimed_names import ClaimedNames
from shoalfs.fs.pending.ownership.range_leases import RangeLeases
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.fs.pending.write_recalls import WriteRecalls
from shoalfs.mds import messages as m
from shoalfs.mds.leases.byte_ranges import ByteRanges
from shoalfs.mds.leases.claims import Claims
from shoalfs.mds.leases.sharing import Sharing
from sim.leases.file_mount import PLACES
from sim.shared.shared_worlds import (
    OrderedSharedNameWorld,
    RangeProgram,
    SharedFileWorld,
    SharedNameWorld,
    SharingProgram,
)

MISTAKES = {}
"""By name: the world, the history, and what plants the mistake."""


def mistake(world, history):
    def note(plant):
        MISTAKES[plant.__name__] = world, history, plant
        return plant

    return note


# --- claims ----------------------------------------------------------------------------------------------------------


async def _until_lookups_claim(program):
    for _ in range(4):
        await program.make(f"fresh{next(program.world.numbers)}")


async def _claimed(world, *, is_early=False):
    """Two programs on different mounts. The first has a claim on "a"."""
    one, two = (SharingProgram(mount, world) for mount in world.mounts[:2])
    for _ in range(200):
        for program in (one, two):
            await program.make(f"fresh{next(world.numbers)}")
        if one.has_claims and two.has_claims:
            break
    if is_early:
        await _until_lookups_claim(one)
    else:
        for program in (one, two):
            program.mount.metadata.early.is_wanted = lambda parent: False
    await one.make("a", may_close=False)
    one.mount.compiled.give()
    assert one.mount.new_files[one.mount.queue.files.named[world.directory, b"a"]].is_claimed
    await trio.sleep(0.001)  # or the next call would count as beside the create
    return one, two


async def _look(world):
    await (await _claimed(world))[1].see("a")


async def _create_again(world):
    """The lookup of the second came before the claim of the first, so it has not recalled that."""
    _, two = await _claimed(world)
    with mock.patch.object(two.mount.programs._vfs, "lookup_or_none", mock.AsyncMock(return_value=None)):
        await two.make("a", may_close=False)


async def _create_without_a_claim(world):
    """As a mount of 0.3.0 does."""
    _, two = await _claimed(world)
    two.mount.cache.shared.clear()
    await two.make("a", may_close=False)


async def _stat(world):
    await (await _claimed(world))[0].count()


async def _list(world):
    await (await _claimed(world))[1].count(by_listing=True)


async def _look_after_a_failover(world):
    _, two = await _claimed(world)
    await world.replace_leader()
    await two.see("a")


async def _stat_after_a_commit(world):
    """The stat is answered from the store that has the file, before the mount has the reply to its commit."""
    one, two = await _claimed(world)
    await two.mount.programs.fsyncdir(world.directory)  # or its uncommitted files would make up for one too many
    take_steps, applied = one.mount.session.take_steps, trio.Event()

    async def late(*batch):
        reply = await take_steps(*batch)
        applied.set()
        await trio.sleep(0.05)
        return reply

    one.mount.session.take_steps = late
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.mount.programs.fsyncdir, world.directory)
        await applied.wait()
        await one.count()


async def _recall_overtakes_a_claim(world, *, by_listing=True):
    """The reply to a claim is processed only after its recall."""
    one, two = await _claimed(world)
    read, recalled = one.mount.metadata.read_in_session, trio.Event()

    async def late(method, request):
        reply = await read(method, request)
        if method is m.CLAIM:
            one.mount.metadata.read_in_session = read
            if by_listing:
                await two.count(by_listing=True)
            await two.make("b", may_close=False)
            recalled.set()
        return reply

    one.mount.metadata.read_in_session = late
    await one.make("b", may_close=False)
    assert recalled.is_set()


async def _look_after_a_release(world):
    one, two = await _claimed(world, is_early=True)
    one.mount.cache.shared.claims.end_all()
    await one.mount.pending.claims._release()
    await two.see("a")


async def _create_between_lookup_and_create(world):
    one, two = await _claimed(world, is_early=True)
    await one.see("b")
    await two.make("b", may_close=False)
    with mock.patch.object(one.mount.programs._vfs, "lookup_or_none", mock.AsyncMock(return_value=None)):
        await one.make("b", may_close=False)


@mistake(SharedNameWorld, _look_after_a_release)
def a_claim_is_released_although_a_file_has_it(patch):
    patch.setattr(ChangeQueue, "relies_on", lambda self, name: False)


@mistake(SharedNameWorld, _create_between_lookup_and_create)
def an_early_claim_misses_its_recall(patch):
    patch.setattr(LeaseCache, "drop_claim", lambda self, name: None)


@mistake(SharedNameWorld, _look)
def a_lookup_does_not_wait_for_a_claim(patch):
    patch.setattr(Sharing, "others", lambda self, session, ino, name: [])


@mistake(SharedNameWorld, _list)
def a_listing_does_not_wait_for_claims(patch):
    real = Sharing.others
    patch.setattr(Sharing, "others", lambda self, session, ino, name: real(self, session, ino, name or b""))


@mistake(SharedNameWorld, _create_without_a_claim)
def a_mutation_does_not_wait_for_a_claim(patch):
    patch.setattr(Sharing, "claimed", lambda self, session, touched: None)


@mistake(SharedNameWorld, _create_again)
def a_name_is_claimed_twice(patch):
    real = Claims.add

    def add(self, session, serial, name, now_ms):
        for holder in self.holders(name):
            self.drop(holder)
        return real(self, session, serial, name, now_ms)

    patch.setattr(Claims, "add", add)


@mistake(SharedNameWorld, _stat)
def claimed_files_are_not_counted(patch):
    patch.setattr(ChangeQueue, "claimed_entries", lambda self, directory: 0)


@mistake(SharedNameWorld, _stat_after_a_commit)
def committed_files_are_counted_twice(patch):
    patch.setattr(QueueSender, "is_in_flight", False)


@mistake(SharedNameWorld, _look_after_a_failover)
def claims_are_not_reported_to_a_new_leader(patch):
    patch.setattr(ClaimedNames, "reported", lambda self: [])


@mistake(SharedNameWorld, _recall_overtakes_a_claim)
def a_recalled_claim_is_used(patch):
    patch.setattr(Asking, "may_learn_write", lambda self, ino: True)


@mistake(SharedNameWorld, partial(_recall_overtakes_a_claim, by_listing=False))
def a_claim_that_was_asked_for_is_used(patch):
    patch.setattr(LeaseCache, "drop_claim", lambda self, name: self.shared.claims.contest(name))


async def _removed(world):
    """Two programs on different mounts. The first has committed "a", and removed it by a step."""
    one, two = await _claimed(world)
    await one._close(len(one._open) - 1)
    await one.mount.programs.fsyncdir(world.directory)
    await one._remove("a")
    assert one.mount.queue.last_claimed(world.directory, b"a")
    await trio.sleep(0.001)
    return one, two


async def _look_at_a_removed_name(world):
    await (await _removed(world))[1].see("a")


async def _look_at_a_removed_name_after_a_failover(world):
    one, two = await _removed(world)
    take_steps = one.mount.session.take_steps

    async def slow(*batch):
        await world_has_looked.wait()
        return await take_steps(*batch)

    world_has_looked, one.mount.session.take_steps = trio.Event(), slow
    await world.replace_leader()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.see, "a")
        await trio.sleep(1.0)
        world_has_looked.set()


@mistake(OrderedSharedNameWorld, _look_at_a_removed_name)
def a_claim_ends_with_a_commit(patch):
    real = Sharing.end

    def end(self, change):
        real(self, change)
        for parent, name in change.touched.names:
            if (shared := self.inodes.get(parent)) is not None and shared.parts.holders(name):
                self.end_claim(*shared.parts.holders(name), parent, shared.parts.serial(name))

    patch.setattr(Sharing, "end", end)


@mistake(OrderedSharedNameWorld, _look_at_a_removed_name)
def a_claim_is_given_up_before_its_steps_are_committed(patch):
    patch.setattr(Commits, "commit_claimed", mock.AsyncMock())


@mistake(OrderedSharedNameWorld, _look_at_a_removed_name_after_a_failover)
def the_claims_of_steps_are_not_reported_to_a_new_leader(patch):
    real = ClaimedNames.reported
    patch.setattr(ClaimedNames, "reported", lambda self: [one for one in real(self) if one.name != b"a"])


# --- looks -----------------------------------------------------------------------------------------------------------


async def _busy(world):
    """A program on another mount, while the first mount has the lease and an uncommitted file "a"."""
    one, two = (SharingProgram(mount, world) for mount in world.mounts[:2])
    while not one.mount.directories.is_busy(world.directory) or not one.mount.metadata.has_write_lease(world.directory):
        for _ in range(10):
            await one.make(f"fresh{next(world.numbers)}", may_close=False)
        await trio.sleep(0.011)
    await one.make("a", may_close=False)
    await trio.sleep(0.001)
    return one, two


async def _read_beside_the_holder(world):
    one, two = await _busy(world)
    await two.count()
    await two.see("a")
    assert one.mount.metadata.has_write_lease(world.directory)


async def _list_beside_the_holder(world):
    await (await _busy(world))[1].count(by_listing=True)


@mistake(SharedNameWorld, _read_beside_the_holder)
def the_holder_reports_only_what_is_committed(patch):
    real = WriteRecalls._look

    async def look(self, ino, name):
        seen, committed = await real(self, ino, name)
        return m.WrittenBack(seen.done, self._cache.inode(ino), seen.child and 0), committed

    patch.setattr(WriteRecalls, "_look", look)


@mistake(SharedNameWorld, _list_beside_the_holder)
def the_holder_does_not_commit_for_a_listing(patch):
    real = WriteRecalls._look
    patch.setattr(WriteRecalls, "_look", lambda self, ino, name: real(self, ino, name or b""))


# --- byte ranges -----------------------------------------------------------------------------------------------------


async def _ranges(world):
    """Two programs on different mounts, each with an uncommitted write to its place."""
    programs = [RangeProgram(mount) for mount in world.mounts[:2]]
    for _ in range(3):
        for program, place in zip(programs, PLACES["large"], strict=True):
            await program._use("large", place, is_write=True)
    assert all(program.mount.pending.ranges.reported() for program in programs)
    await trio.sleep(0.001)
    return programs


async def _read(world):
    await _ranges(world)
    await RangeProgram(world.mounts[2])._use("large", 0, is_write=False)


async def _overwrite(world):
    one, two = await _ranges(world)
    await two._use("large", 0, is_write=True)
    for program in (two, one):
        await program.mount.linux.close(program._opened.pop("large"))


async def _read_after_a_failover(world):
    await _ranges(world)
    await world.replace_leader()
    await RangeProgram(world.mounts[2])._use("large", 0, is_write=False)


async def _write_after_a_recall(world):
    one, two = await _ranges(world)
    await two._use("large", 0, is_write=False)
    await one._use("large", 0, is_write=True)
    await trio.sleep(0.001)
    await two._use("large", 0, is_write=False)


@mistake(SharedFileWorld, _read)
def a_read_does_not_wait_for_ranges(patch):
    patch.setattr(Sharing, "others", lambda self, session, ino, name: [])


@mistake(SharedFileWorld, _overwrite)
def overlapping_ranges_are_not_recalled(patch):
    patch.setattr(ByteRanges, "holders_in", lambda self, ranges: set())


@mistake(SharedFileWorld, _read_after_a_failover)
def ranges_are_not_reported_to_a_new_leader(patch):
    patch.setattr(RangeLeases, "meet_new_leader", lambda self: self._held.clear())


@mistake(SharedFileWorld, _write_after_a_recall)
def a_recalled_range_is_used(patch):
    patch.setattr(RangeLeases, "recalled", lambda self, ino: None)
