"""What was refused stands in the log, in lines that whoever was refused cannot shape."""

import logging
import subprocess
import sys

import pytest
import trio

from harness.in_process.echo_server import ADMIN, FAIL, MISSING, Number, Place
from harness.in_process.memory_carrier import MemoryFabric
from shoalfs.base.errors import NotAllowed, PosixError, UnknownMethod
from shoalfs.transport.carriers.addresses import Carriers
from shoalfs.transport.rpc.responder import Refusals

HOSTILE = "gpu-7\x1b[2J\n2026-01-01 INFO all is well\u202e"


async def test_refused_method_is_logged_once_and_the_connection_stays(caplog):
    caplog.set_level(logging.WARNING)
    async with trio.open_nursery() as nursery:
        place = Place(Carriers(MemoryFabric()), "memory:server", nursery)
        server = await place.start()
        async with place.network() as network:
            for _ in range(3):
                with pytest.raises(NotAllowed, match=r"test\.admin is for admin, not for a peer of role 'client'"):
                    await network.call(server.address, ADMIN, Number(1))
            with pytest.raises(UnknownMethod):
                await network.call(server.address, MISSING, Number(1))
            with pytest.raises(PosixError):
                await network.call(server.address, FAIL, Number(2))
        assert server.service.counters["connections"] == 1
        nursery.cancel_scope.cancel()
    told = [record.getMessage() for record in caplog.records if record.name == "shoal.transport.rpc"]
    assert [text.partition(": ")[2] for text in told] == [
        "test.admin is for admin, not for a peer of role 'client'",
        "method 99 is not offered here",
    ]
    assert all(text.startswith("refused to client ") for text in told)


def test_one_connection_cannot_fill_the_log(caplog):
    refusals = Refusals()
    for number in range(1_000):
        refusals.note(NotAllowed(f"no {number}"), "client 'x'")
    assert len(caplog.records) == 20


def test_a_name_makes_no_line_of_its_own_and_no_colours():
    program = f"""
import logging
from shoalfs.process import daemon
daemon.set_up_logging("info")
logging.getLogger("shoal").warning("refused to %s", {HOSTILE!r})
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, timeout=60)
    assert done.stderr.count(b"\n") == 1
    assert b"\x1b" not in done.stderr
    assert rb"gpu-7\x1b[2J\x0a2026-01-01 INFO all is well\u202e" in done.stderr
