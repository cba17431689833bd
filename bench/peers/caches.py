"""Inference servers that share a cache of key-value blocks, each on a mount of its own. Workloads as in programs.py."""

import logging
import random
import sys
import time

from bench.peers.file_tiers import TIERS
from bench.peers.together import barrier

from shoalfs.cli.bench import workloads as w
from shoalfs.cli.bench.workloads import KIB, MIB

EVICTED_ABOVE_MIB = 256
_REFUSED_S = 30  # a full cache may refuse a block, but not for so long


class _Server:
    """Compares every block that it loads."""

    def __init__(self, tier, kib):
        self.size, self.tier = kib * KIB, TIERS[tier](f"{tier}-{kib}", kib * KIB)

    def store(self, number):
        self.tier.buffer[:] = memoryview(w.BLOB)[_place(number) :][: self.size]
        return self.tier.store(number)

    def load(self, number):
        if is_loaded := self.tier.load(number):
            w.check(memoryview(self.tier.buffer), f"block {number}", _place(number), self.size)
        return is_loaded

    def hit(self, number):
        assert self.tier.has(number), f"block {number} was stored, but is not found"
        assert self.load(number), f"block {number} was stored, but cannot be loaded"


def _place(number):
    return number * 4_099 % MIB


def store_blocks(me, tier, kib, count):
    server = _Server(tier, kib)
    yield
    for turn in range(count):
        assert server.store(turn * me.total + me.number)
    w.sync_directory(server.tier.directory)
    yield count


def load_blocks(me, tier, kib, count):
    """Those that the next rank has stored."""
    server = _Server(tier, kib)
    yield
    for turn in range(count):
        server.hit(turn * me.total + me.shifted(1))
    yield count


def overflow_cache(me, tier):
    """The ranks store more than twice what the cache holds. In each turn all store one block that they have in common,
    and one of their own. Then they load the newest of the next rank, and try an old one, perhaps during its eviction.
    Nothing uses the blocks of the first turn again, so they must be misses in the end."""
    server, chance, refused = _Server(tier, MIB // KIB), random.Random(me.number), 0
    turns = range(0, 5 * EVICTED_ABOVE_MIB // 2, me.total + 1)
    logging.disable(logging.ERROR)  # the servers log each miss
    yield
    for first in turns:
        barrier(me)
        for number in (first + me.total, first + me.number):
            give_up_s = time.monotonic() + _REFUSED_S
            while not server.store(number):
                assert time.monotonic() < give_up_s, f"block {number} cannot be stored"
                refused += 1
                time.sleep(0.05)
            server.hit(number)
        barrier(me)
        server.hit(first + me.shifted(1))
        if first > turns.step:
            server.load(chance.randrange(turns.step, first))
    yield 2 * len(turns)
    for number in range(turns.step):
        assert not server.tier.has(number), f"block {number} was not evicted"
        assert not server.load(number), f"block {number} was evicted, but can be loaded"
    if refused:
        print(f"{tier}: {refused} stores were refused, and repeated", file=sys.stderr)
