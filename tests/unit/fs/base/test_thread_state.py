"""What /proc shows of real threads."""

import subprocess
import threading
from pathlib import Path

import pytest

from harness.waits import wait_until
from shoalfs.fs.base import thread_state
from shoalfs.fs.base.thread_state import ENDED, Call, Fate, call_of, fates_of, reads_of, state_of_own, states_of


@pytest.fixture
def cat():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as program:
        echo(program)
        yield program


def is_in(program, state):
    return f"State:\t{state}" in Path(f"/proc/{program.pid}/status").read_text()


def echo(cat):
    cat.stdin.write(b"x")
    assert cat.stdout.read(1) == b"x"
    wait_until(lambda: is_in(cat, "S"), "it sleeps")


async def test_states(cat):
    me = threading.get_native_id()
    assert (before := state_of_own(me)).state == "R"
    assert any(state_of_own(me).cpu_ticks > before.cpu_ticks for _ in range(100_000))
    assert ((await states_of([cat.pid]))[cat.pid].state, await fates_of([cat.pid])) == ("S", {cat.pid: Fate.RUNS})
    cat.kill()
    wait_until(lambda: is_in(cat, "Z"), "it has ended")
    assert await fates_of([cat.pid]) == {cat.pid: Fate.KILLED}
    cat.wait()
    assert await states_of([cat.pid]) == {cat.pid: ENDED}


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="the kernel lacks CONFIG_TASK_IO_ACCOUNTING")
async def test_a_read_counts_when_it_returns(cat):
    _, before = await reads_of(cat.pid, "RS")
    assert (await reads_of(cat.pid, "RS"))[1] == before
    echo(cat)
    assert (await reads_of(cat.pid, "RS"))[1] > before
    assert await reads_of(cat.pid, "D") is None
    cat.communicate()
    assert await reads_of(cat.pid, "RSX") is None


async def test_call_of_a_thread_that_waits_for_a_processor_before_it_sleeps(monkeypatch):
    looks = iter([b"running"] * 30 + [b"999 0x0"])
    monkeypatch.setattr(thread_state, "_CALL_S", 60.0)
    monkeypatch.setattr(thread_state, "_read", lambda thread, name: next(looks))
    assert await call_of(1) is Call.OTHER


async def test_call_of_a_thread_that_never_sleeps_is_unknown(monkeypatch):
    monkeypatch.setattr(thread_state, "_CALL_S", 0.01)
    monkeypatch.setattr(thread_state, "_read", lambda thread, name: b"running")
    assert await call_of(1) is None
