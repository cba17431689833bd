"""What a peer sends is looked at before it is proposed: what is in the log, every node has to apply, for ever."""

import msgspec
import pytest
import trio

from harness.in_process.memory_carrier import MemoryFabric
from harness.in_process.node_options import node_options
from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import ROOT_INODE, SessionId
from shoalfs.mds import messages as m
from shoalfs.mds.client.session import caches_nothing, open_session
from shoalfs.mds.leader.senders import authorised
from shoalfs.mds.server import run
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.wire.session import Hello


def making(name, nesting):
    """A Mkdir of a later version: behind the fields that are known there is one more, so many lists in each other."""
    known = msgspec.msgpack.encode(m.Mkdir(m.ROOT_CREDENTIALS, ROOT_INODE, name, 0o755))
    return msgspec.Raw(bytes([known[0] + 1]) + known[1:] + b"\x91" * nesting + b"\xc0")


async def test_command_at_the_decodable_nesting_limit_ends_no_node(tmp_path):
    carriers, made, refused = Carriers(MemoryFabric()), 0, 0
    async with trio.open_nursery() as nursery:
        await nursery.start(run, node_options(str(tmp_path), "memory:mds"), carriers)
        async with (
            open_network(carriers, Hello(role=m.CLIENT, name="test"), caches_nothing()) as network,
            open_session(network, ["memory:mds"], "test") as session,
        ):
            for nesting in [1, 300, *range(600, 1000, 3), 5000]:
                command = m.Command(50, nesting, m.Op.MKDIR, making(b"d%d" % nesting, nesting))
                try:
                    answer = await network.call("memory:mds", m.MUTATE, m.Mutate(session.session, (command,)))
                except BadMessage:
                    refused += 1
                else:
                    assert answer.body.outcomes[0].code == 0
                    made += 1
        nursery.cancel_scope.cancel()
    assert made > 2
    assert refused > 2
    async with trio.open_nursery() as nursery:  # the log is applied again
        await nursery.start(run, node_options(str(tmp_path), "memory:mds"), Carriers(MemoryFabric()))
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "begin", [b"", b"\x91", b"\x92\xc4\x01x", b"\x81\x01", b"\x92\x81\x01\xc0", b"\xde\0\1\1", b"\xdf\0\0\0\1\1"]
)
def test_wherever_it_is_nested(begin):
    def request(nesting):
        body = msgspec.Raw(begin + b"\x91" * nesting + b"\xc0")
        return m.Mutate(SessionId(1), (m.Command(0, 1, m.Op.COMMIT_INLINE, body),))

    authorised(request(850), m.CLIENT, "")
    for nesting in (870, 1_000_000):
        with pytest.raises(BadMessage, match="COMMIT_INLINE: nested too deeply"):
            authorised(request(nesting), m.CLIENT, "")
