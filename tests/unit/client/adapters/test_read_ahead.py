"""Batches are fetched before they are read, in their order and within a budget."""

import threading

import pytest

from shoalfs.adapters.read_ahead import ReadAhead

BATCHES = [[number] for number in range(20)]


class Cache:
    """Holds what was fetched and not read; fetches wait for ``gate``."""

    def __init__(self):
        self.fetched = []
        self.gate = threading.Semaphore(0)
        self.came = threading.Semaphore(0)

    def fetch(self, batch):
        self.gate.acquire()
        self.fetched.append(batch[0])
        self.came.release()
        return 10

    def let(self, count):
        for _ in range(count):
            self.gate.release()
        for _ in range(count):
            assert self.came.acquire(timeout=10)


def test_fetches_fill_the_budget_and_continue_with_the_reads():
    cache = Cache()
    ahead = ReadAhead(cache.fetch, budget_bytes=40)
    for batch in BATCHES:
        ahead.expect([batch])
    cache.let(5)  # the fifth had begun before the fourth was there
    assert not cache.came.acquire(timeout=0.1)
    assert sorted(cache.fetched) == [0, 1, 2, 3, 4]
    ahead.reading([0])
    ahead.reading([1])
    ahead.expect([])
    cache.let(2)
    cache.gate.release()
    assert not cache.came.acquire(timeout=0.1)
    assert sorted(cache.fetched) == list(range(7))


def test_it_gets_one_batch_further_ahead_with_each_that_is_read():
    cache = Cache()
    ahead = ReadAhead(cache.fetch)
    ahead.expect(BATCHES)
    cache.let(1)
    assert ahead.reading([0])
    ahead.expect([])
    cache.let(2)
    cache.gate.release()
    assert not cache.came.acquire(timeout=0.1)
    assert sorted(cache.fetched) == [0, 1, 2]


def test_reader_waits_only_for_its_own_batch():
    gates = {number: threading.Event() for number in range(20)}

    def fetch(batch):
        assert gates[batch[0]].wait(10)
        return 1

    ahead = ReadAhead(fetch)
    ahead.reading([7])
    ahead.expect(BATCHES)
    ahead.expect([])
    gates[1].set()
    reader = threading.Thread(target=ahead.reading, args=([0],))
    reader.start()
    reader.join(0.1)
    assert reader.is_alive()
    gates[0].set()
    reader.join(10)
    assert not reader.is_alive()
    ahead.forget()
    ahead.reading([2])
    for gate in gates.values():
        gate.set()


@pytest.mark.filterwarnings("error")
def test_a_failed_fetch_is_left_to_the_reader():
    def fail(batch):
        raise ConnectionError

    ahead = ReadAhead(fail)
    ahead.expect(BATCHES)
    for batch in BATCHES:
        ahead.reading(batch)


def test_batches_are_read_without_fetching_once_the_main_thread_has_ended(monkeypatch):
    monkeypatch.setattr("concurrent.futures.thread._shutdown", True)
    ahead = ReadAhead(len)
    ahead.expect([[1], [2]])
    assert not ahead.reading([1])
