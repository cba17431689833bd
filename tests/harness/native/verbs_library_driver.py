"""As a program, with verbs_library.c preloaded: a client and a server with `auto` meet the fault that is named."""

import ctypes
import resource
import sys
from contextlib import asynccontextmanager, suppress

import trio

from harness.in_process.echo_server import ECHO, Number, Place
from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import KIB
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.carriers.tcp import TcpCarrier
from shoalfs.transport.rdma import fallback, negotiation, queue_pair
from shoalfs.transport.rdma.memory import Pool
from shoalfs.transport.rdma.port_table import Fabric, NoVerbs
from shoalfs.transport.rpc import client_pool

LIBRARY = ctypes.CDLL(None)
PAYLOAD = bytes(range(256)) * (100 * KIB // 256)
BLOCKS = 16
CALLS = (
    *("get_device_list", "open_device", "query_device", "query_port", "query_gid_table", "alloc_pd", "reg_mr"),
    *("create_comp_channel", "create_cq", "create_srq", "create_qp", "modify_qp", "post_send", "post_recv"),
    *("post_srq_recv", "poll_cq", "req_notify_cq", "get_cq_event", "get_async_event", "destroy_qp", "destroy_srq"),
    *("destroy_cq", "destroy_comp_channel", "dereg_mr", "dealloc_pd", "close_device"),
)


def variable(name):
    return ctypes.c_int.in_dll(LIBRARY, name)


class Machine:
    def __init__(self, nursery):
        self.verbs = queue_pair.Verbs()
        self.verbs.pool = Pool(BLOCKS)
        self.choice = negotiation.Choice(negotiation.Transport.AUTO, self.verbs)
        self.place = Place(Carriers(TcpCarrier(None, self.choice)), "tcp:127.0.0.1:0", nursery)

    async def carrier(self, network):
        """That of a call, which is repeated if its connection breaks."""
        for _ in range(20):
            with suppress(PeerUnreachable):
                assert (await network.call(self.address, ECHO, Number(1), PAYLOAD)).payload == PAYLOAD
                if (connection := network._peers[self.address].connection) is not None:
                    return connection.status.carrier
            await trio.sleep(0.02)
        raise AssertionError("no connection works")

    async def carrier_of_new_connection(self):
        async with self.place.network() as network:
            carrier = await self.carrier(network)
        await self.closed()
        return carrier

    async def closed(self):
        while self.verbs.open_pairs:
            await trio.sleep(0.001)


@asynccontextmanager
async def machine():
    """At the end all its memory must be free, and its devices closed."""
    contexts = variable("open_contexts").value
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            one = Machine(nursery)
            one.address = (await one.place.start()).address
            yield one
            nursery.cancel_scope.cancel()
        await one.closed()
    one.verbs.close()
    assert len(one.verbs.pool._free) == BLOCKS
    one.contexts_left = variable("open_contexts").value - contexts


async def each_call():
    """Each call of a connection's life fails, or of frequent ones the first and the last few."""
    LIBRARY.fail_once(b"none", 0)
    async with machine() as one:
        assert await one.carrier_of_new_connection() == "verbs"
    for name, count in [(name, LIBRARY.calls(name.encode())) for name in CALLS]:
        assert count, name
        for number in range(1, count + 1):
            if 4 < number <= count - 4:
                continue
            print(name, number, flush=True)
            LIBRARY.fail_once(name.encode(), number)
            async with machine() as one:
                await one.carrier_of_new_connection()
                has_failed = LIBRARY.calls(name.encode()) >= number
                if has_failed:  # otherwise it is a call of the process's end
                    one.choice.rests, one.verbs._ports = fallback.Rests(), {}
                    assert await one.carrier_of_new_connection() == "verbs"
            assert one.contexts_left <= (name == "close_device")


async def reload():
    fallback._REST_S = client_pool._VERBS_RETRY_S = 0.05
    async with machine() as one, one.place.network() as network:
        for _ in range(2):
            assert await one.carrier(network) == "verbs"
            LIBRARY.set_driver(False)
            assert await one.carrier(network) == "tcp"
            await trio.sleep(0.2)
            assert await one.carrier(network) == "tcp"
            LIBRARY.set_driver(True)
            while await one.carrier(network) != "verbs":
                await trio.sleep(0.02)
    assert one.contexts_left == 0


async def unnoticed_reload():
    async with machine() as one:
        assert await one.carrier_of_new_connection() == "verbs"
        LIBRARY.set_driver(False)
        LIBRARY.set_driver(True)
        assert await one.carrier_of_new_connection() == "verbs"
    assert one.contexts_left == 0


async def no_shared_receives():
    for variable("shared_queues").value in (0, -1):
        async with machine() as one, one.place.network() as network:
            assert {await one.carrier(network) for _ in range(20)} == {"verbs"}
            assert network.counters["dials"] == 1


async def other_cards():
    """They do not disturb, and are opened once. Queues are spread over the vectors."""
    queue_pair._PORT_KEPT_S = -1
    async with machine() as one:
        assert {await one.carrier_of_new_connection() for _ in range(3)} == {"verbs"}
        assert (LIBRARY.calls(b"open_device"), variable("used_vectors").value) == (3, 0b1111)
        assert [len(port.gids) for port in one.verbs.table.read()] == [0, 0, 1, 1]
        try:
            one.verbs.pair("127.0.0.1", "test", pulls=False, fabric=Fabric("broken0"))
        except NoVerbs as error:
            print(error)


async def few_descriptors():
    resource.setrlimit(resource.RLIMIT_NOFILE, (40, 100))
    async with machine() as one, one.place.network() as a, one.place.network() as b, one.place.network() as c:
        assert [await one.carrier(network) for network in (a, b, c)] == ["verbs", "verbs", "tcp"]
        print(c._peers[one.address].connection.status.reason)


if __name__ == "__main__":
    negotiation._is_loopback = lambda ip: False
    trio.run(globals()[sys.argv[1]])
