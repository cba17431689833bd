"""What /proc shows of real threads."""

import subprocess
import threading
from pathlib import Path

import pytest

from harness.cluster import wait_until
from shoalfs.fs.base import thread_state as module
from shoalfs.fs.base.thread_state import ENDED, Fate, fate_of, reads_of, thread_state


@pytest.fixture
def cat():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as program:
        echo(program)
        yield program


def echo(cat):
    cat.stdin.write(b"x")
    assert cat.stdout.read(1) == b"x"
    wait_until(lambda: thread_state(cat.pid).state == "S", "it sleeps")


def test_states(cat):
    me = threading.get_native_id()
    assert (before := thread_state(me)).state == "R"
    assert any(thread_state(me).cpu_ticks > before.cpu_ticks for _ in range(100_000))
    cat.kill()
    wait_until(lambda: thread_state(cat.pid).state == "Z", "it has ended")
    assert fate_of(cat.pid) is Fate.KILLED
    cat.wait()
    assert thread_state(cat.pid) == ENDED


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="the kernel lacks CONFIG_TASK_IO_ACCOUNTING")
async def test_a_read_counts_when_it_returns(cat):
    before = await reads_of(cat.pid)
    assert await reads_of(cat.pid) == before
    echo(cat)
    assert await reads_of(cat.pid) > before
    cat.communicate()
    assert await reads_of(cat.pid) is None


async def test_the_event_loop_reads_no_file_that_waits_for_an_execve(cat, monkeypatch):
    names, loop, real = set(), threading.get_ident(), module._read

    def read(thread, name):
        if threading.get_ident() == loop:
            names.add(name)
        return real(thread, name)

    monkeypatch.setattr(module, "_read", read)
    await reads_of(cat.pid)
    assert (thread_state(cat.pid).state, fate_of(cat.pid)) == ("S", Fate.RUNS)
    assert names == {"status", "schedstat"}
