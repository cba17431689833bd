"""Mistakes that let a timer or a limit decide whether a promise holds, each with a history in which the checker of
slow_world.py must find it."""

from functools import partial

import trio

from shoalfs.base.errors import LayoutConflict
from shoalfs.fs.data.commit_lock import CommitLock
from shoalfs.fs.data.committer import COMMIT_ATTEMPTS_MAX, Committer
from shoalfs.fs.meta.open_handles import FileHandle
from shoalfs.mds.client.request_batcher import RequestBatcher
from shoalfs.mds.client.session import MdsClient
from shoalfs.mds.client.waiting_places import WaitingPlaces
from shoalfs.mds.leases.layout_turns import LayoutTurns
from shoalfs.mds.leases.recalls import Recalls
from shoalfs.mds.leases.session_table import SessionTable
from sim.slow import session_losses
from sim.slow.crowds import outgrow_a_contended_inode, wait_in_a_crowd
from sim.slow.slow_world import SlowWorld, simulate
from sim.world import play

MISTAKES = {}
"""By name: what plants it, the history of a seed, and words of the violation."""


def mistake(history, words):
    def note(plant):
        MISTAKES[plant.__name__] = plant, history, words
        return plant

    return note


def with_faults(*faults):
    return lambda seed: simulate(seed, 6.0, faults)


def with_losses(commit, *, is_overwritten):
    return partial(play, SlowWorld, partial(session_losses.lose_the_session_at_each_wait, commit, is_overwritten))


@mistake(with_losses(session_losses.close_a_chunk, is_overwritten=True), "older one has landed")
def a_commit_goes_on_under_the_next_session(patch):
    """The leader would also refuse the chunks of another session."""
    patch.setattr("shoalfs.mds.ops.data.chunk_checks.ChunkChecks._check_reserved", lambda *_: None)
    commands_name_no_session(patch)


def commands_name_no_session(patch):
    change = MdsClient.change
    patch.setattr(MdsClient, "change", lambda self, *arguments: change(self, *arguments[:4]))


@mistake(with_losses(session_losses.sync_a_chunk, is_overwritten=False), "a write is lost")
def fsync_confirms_what_was_dropped_meanwhile(patch):
    commands_name_no_session(patch)
    leave = CommitLock.__aexit__

    async def without_check(self, *arguments):
        self.check = lambda: None
        await leave(self, *arguments)

    patch.setattr(CommitLock, "__aexit__", without_check)


@mistake(with_losses(session_losses.count_under_a_lock, is_overwritten=True), "lost update")
def a_write_does_not_notice_that_its_lock_is_lost(patch):
    patch.setattr(FileHandle, "check_locks", lambda self: None)


@mistake(with_faults(), "a write is lost")
def a_slow_write_back_counts_as_done(patch):
    async def ask_once(self, session, ino, done, progress, again_s):
        done()

    patch.setattr(Recalls, "_write_back", ask_once)


@mistake(partial(play, SlowWorld, wait_in_a_crowd), "stalled")
def waiting_mutations_take_the_workers(patch):
    ask = RequestBatcher._ask
    patch.setattr(RequestBatcher, "_ask", lambda self, taken, at_once: ask(self, taken, at_once=False))


@mistake(partial(play, SlowWorld, wait_in_a_crowd), "stalled|has failed")
def waiting_requests_take_all_credits_and_slots(patch):
    create = WaitingPlaces.__init__

    def without_bound(self, leader):
        create(self, leader)
        self.free = self.places = 10_000

    patch.setattr(WaitingPlaces, "__init__", without_bound)


@mistake(partial(play, SlowWorld, outgrow_a_contended_inode), "has failed")
def a_contended_commit_gives_up(patch):
    async def limited(self, attempt, units):
        for _ in range(COMMIT_ATTEMPTS_MAX - 1):
            try:
                return await attempt()
            except LayoutConflict:
                await self._fetcher.refetch()
        return await attempt()

    patch.setattr(Committer, "_until_current", limited)
    patch.setattr(LayoutTurns, "applied", lambda *_: None)


@mistake(with_faults("short cut"), "has failed")
def a_mount_is_fenced_while_it_is_cut_off(patch):
    patch.setattr(SessionTable, "contact_ms", lambda self, session: int(1000 * trio.current_time()))
