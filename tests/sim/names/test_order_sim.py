"""What a call has accepted is kept, and in order, whatever runs out; and planted mistakes are found."""

import pytest

from shoalfs.fs.data.committer import Committer
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.fs.pending.queue.commits import Commits
from shoalfs.fs.pending.queue.queue_sender import QueueSender
from sim.broken import Broken
from sim.hunt import searches_for
from sim.names.order_world import TROUBLES, simulate_order
from sim.seeds import seeds

CALLS = 150


@pytest.mark.parametrize("seed", seeds(8, quick=1, in_ci=4))
def test_the_store_has_a_prefix_of_the_calls_and_nothing_accepted_is_refused(seed: int):
    counts = simulate_order(seed, CALLS, TROUBLES, kills=seed % 4 == 1).counts
    assert counts["calls"] > 3, counts


def test_without_trouble_most_calls_return_early():
    counts = simulate_order(0, CALLS, ()).counts
    assert counts["behind"] > 5, counts
    assert not counts["refused"]


def ready_entries_pass_waiting_ones(patch):
    patch.setattr(ChangeQueue, "next_batch", lambda self, _: ([ready] if (ready := _ready(self)) else [], False))


def _ready(queue):
    return [entry for entry in queue.entries if entry.step is not None][:50]


def a_change_of_a_closed_file_passes_later_closes(patch):
    patch.setattr(ChangeQueue, "may_amend", lambda self, file: not file.is_ready)


def commands_pass_the_queue(patch):
    async def commit_queue(self):
        if self._queue.last == 1:  # the world's first directory
            await real(self)

    real = Commits.commit_queue
    patch.setattr(Commits, "commit_queue", commit_queue)


def a_refused_step_is_dropped(patch):
    patch.setattr(QueueSender, "_refused", lambda self, entry, error: self.lose_all(error))


def accepted_bytes_are_not_promised(patch):
    patch.setattr(Committer, "is_promised", property(lambda self: False, lambda self, value: None), raising=False)


MISTAKES = [
    ready_entries_pass_waiting_ones,
    a_change_of_a_closed_file_passes_later_closes,
    commands_pass_the_queue,
    a_refused_step_is_dropped,
    accepted_bytes_are_not_promised,
]


@searches_for(*MISTAKES)
@pytest.mark.parametrize("plant", MISTAKES)
def test_a_planted_mistake_is_found(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(Broken):
        for seed in range(30):
            simulate_order(seed, CALLS, TROUBLES)
