"""A logged call and a lookup need nothing of trio, in the leader or in its followers."""

import select

import msgspec
import pytest
import trio
import trio.testing

from harness.in_process.node_options import node_options
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.raft.node import RaftNode
from shoalfs.mds.server import run
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc import reactor
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello


class Woken(trio.abc.Instrument):
    def __init__(self):
        self.names = []

    def task_scheduled(self, task):
        self.names.append(task.name)


def call_without_trio(network, address, method, request):
    """No task can run before this returns."""
    replies, poll = [], select.poll()
    poll.register(reactor.current().fd, select.POLLIN)
    assert network.begin_call(address, method, request, replies.append)
    while not replies:
        assert poll.poll(60_000), "the call waits for a task"
        reactor.current().run_round()
    return replies[0].body


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 3])
async def test_calls_are_answered_while_trio_stands_still_and_wake_no_task(tmp_path, monkeypatch, nodes):
    monkeypatch.setattr(RaftNode, "is_overdue", lambda self: False)  # it would make room for its timer
    carriers, addresses = Carriers.standard(None), {n: f"unix:{tmp_path}/{n}.s" for n in range(1, nodes + 1)}
    async with trio.open_nursery() as nursery, open_network(carriers, Hello()) as network:
        for node, address in addresses.items():
            await nursery.start(run, node_options(f"{tmp_path}/{node}", address, node, addresses, b"c" * 16), carriers)
        leader = LeaderFinder(network, list(addresses.values()))
        opened = await leader.call(m.MUTATE, m.without_session(m.Op.OPEN_SESSION, m.OpenSession(bytes(16), "test")))
        session = msgspec.msgpack.decode(opened.body.outcomes[0].body, type=m.SessionOpened).session
        await trio.testing.wait_all_tasks_blocked()
        trio.lowlevel.add_instrument(woken := Woken())
        monkeypatch.setattr(trio, "CancelScope", None)
        for seq in range(1, 11):
            name = (m.ROOT_CREDENTIALS, ROOT_INODE, b"%d" % seq)
            mkdir = m.Mutate(session, (m.command_of(m.Op.MKDIR, m.Mkdir(*name, 0o755), 0, seq),))
            assert not call_without_trio(network, leader.address, m.MUTATE, mkdir).outcomes[0].code
            assert call_without_trio(network, leader.address, m.LOOKUP, m.Lookup(*name, session)).inode.is_dir
        monkeypatch.undo()
        assert woken.names == []
        nursery.cancel_scope.cancel()
