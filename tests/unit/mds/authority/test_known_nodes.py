"""A machine's list of metadata nodes is kept current without a TLS handshake for each look."""

from types import SimpleNamespace

import pytest
import trio

from shoalfs.mds.client import enrolment, renewal
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages.membership import LeaderIs
from shoalfs.process.machine_files import MachineFiles

A, B = "tcp:a:7400", "tcp:b:7400"


@pytest.fixture
async def machine(tmp_path, monkeypatch, nursery):
    found = SimpleNamespace(files=MachineFiles(tmp_path), members=(A,), handshakes=0)
    found.files.write(found.files.ca, b"")
    found.files.write_lines(found.files.nodes, [A])

    async def ask_nodes(*_):
        found.handshakes += 1
        return found.members

    async def call(*_, **__):
        return SimpleNamespace(body=LeaderIs(A, 1, found.members))

    async def in_loop(function, *arguments):
        return function(*arguments)

    monkeypatch.setattr(enrolment, "ask_nodes", ask_nodes)
    monkeypatch.setattr(trio.to_thread, "run_sync", in_loop)  # the clock would jump during a thread's work
    monkeypatch.setattr(renewal, "own_certificate", lambda _: SimpleNamespace(ends_s=1e12, life_s=1e6))
    found.finder = LeaderFinder(SimpleNamespace(call=call), [A])
    await nursery.start(renewal.run, found.files)
    return found


@pytest.mark.parametrize("is_connected", [False, True])
async def test_a_new_node_is_noted_within_seconds(machine, nursery, autojump_clock, is_connected):
    if is_connected:
        nursery.start_soon(machine.finder.learn)
    await trio.sleep(302)
    assert machine.handshakes == (1 if is_connected else 61)
    machine.members = (A, B)
    await trio.sleep(5)
    assert machine.files.read_lines(machine.files.nodes) == (A, B)
