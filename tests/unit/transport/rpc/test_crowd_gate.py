"""When newcomers have to join the queue."""

import trio

from shoalfs.transport.rpc.crowd_gate import OVERTAKEN_MAX, CrowdGate


async def test_a_server_that_is_on_time_holds_newcomers_back_only_behind_a_long_queue():
    gate, held_back = CrowdGate(lambda: False, "mds"), []

    async def pass_gate():
        await gate.wait()
        held_back.append(gate.holds_back("client"))
        assert not gate.holds_back("mds")

    async with trio.open_nursery() as nursery:
        for _ in range(OVERTAKEN_MAX + 100):
            nursery.start_soon(pass_gate)
    assert held_back == [True] * 99 + [False] * (OVERTAKEN_MAX + 1)
