"""Native threads hash and copy large payloads."""

import errno
import itertools
import os
import random

import pytest

from shoalfs.base.checksum import block_hashes
from shoalfs.base.limits import BLOCK_BYTES, MIB
from shoalfs.transport.native import payloads
from shoalfs.transport.native.payloads import Kind

DATA = random.Random(1).randbytes(3 * MIB)


def cut(data, rng):
    edges = sorted({0, len(data), *rng.sample(range(len(data)), rng.choice([1, 5, 1500]))})
    return [data[start:end] for start, end in itertools.pairwise(edges)]


async def test_hashes_are_those_of_python_however_chunks_are_cut():
    sizes = [0, 1, 700, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 3 * BLOCK_BYTES]
    for rng in map(random.Random, range(100)):
        chunks = [
            [memoryview(DATA)[rng.randrange(MIB) :][: rng.choice(sizes)] for _ in range(rng.randrange(6))]
            for _ in range(rng.randrange(6))
        ]
        wanted = [block_hashes([b"".join(chunk)]) for chunk in chunks]
        assert payloads.hash_blocks(chunks) == await payloads.hash_blocks_in_job(chunks) == wanted


@pytest.mark.parametrize("size", [2000, MIB])
def test_gathering_joins_the_buffers(size):
    for rng in map(random.Random, range(5)):
        assert payloads.gather([b"", *cut(DATA[:size], rng)], memoryview(bytearray(size))).obj == DATA[:size]


def test_gathering_writes_only_where_it_may():
    memory = bytearray(MIB + 1)
    payloads.gather([DATA[:MIB], b"x"], memoryview(memory)[:MIB])
    assert memory == DATA[:MIB] + b"\0"
    with pytest.raises(BufferError):
        payloads.gather([DATA[:MIB]], memoryview(bytes(MIB)))


async def test_without_threads_the_event_loop_does_it(monkeypatch):
    start = payloads.extension().start

    def refuse(*arguments):
        if arguments[-1] < 0:  # it needs no thread
            return start(*arguments)
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(payloads.extension(), "start", refuse)
    assert await payloads.hash_blocks_in_job([[DATA]]) == [block_hashes([DATA])]


@pytest.mark.long
def test_a_forked_child_leaves_the_job_to_its_parent():
    native, wake = payloads.extension(), os.eventfd(0)
    job = native.start(Kind.HASH, (DATA,), None, wake)
    if not (child := os.fork()):
        # At an exit, ThreadSanitizer would count the parent's thread as leaked if it had ended before the fork.
        status = int(native.finish(job) != (0, b""))
        os.execve("/bin/sh", ["sh", "-c", f"exit {status}"], {})
    assert os.waitpid(child, 0)[1] == 0
    assert native.finish(job) == (0, block_hashes([DATA]))
    os.close(wake)
