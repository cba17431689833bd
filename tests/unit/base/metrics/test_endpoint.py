"""The endpoint gives what Prometheus expects, and no client or source can stop it."""

import subprocess
import sys

import pytest
import trio
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from harness.machine.hosts import require_hosts
from shoalfs.base.metrics import endpoint
from shoalfs.base.metrics.families import gauge, timed
from shoalfs.base.metrics.registry import Registry
from shoalfs.base.metrics.timings import Timing

SCRAPE = b"GET /metrics HTTP/1.1\r\naccept: application/openmetrics-text;version=1.0.0\r\n\r\n"


@pytest.fixture
def registry():
    return Registry()


@pytest.fixture
async def port(nursery, registry):
    return await nursery.start(endpoint.serve, registry, "127.0.0.1", 0)


async def ask(port, request=SCRAPE):
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(request)
        await stream.send_eof()
        head, _, body = b"".join([part async for part in stream]).partition(b"\r\n\r\n")
    return int(head.split()[1]), body.decode()


async def samples(port):
    families = text_string_to_metric_families((await ask(port))[1])
    return {(one.name, *one.labels.values()): one.value for family in families for one in family.samples}


async def test_histogram_is_cumulative_and_includes_its_bounds(registry, port):
    timing = Timing()
    for took_s in (0.001, 0.002, 100):
        timing.add(took_s, failed=took_s > 1)
    with registry.reading(lambda: timed("work", "work", {"a": timing, "never": Timing()}, "kind")):
        found = await samples(port)
    bounds = ("0.00025", "0.001", "30.0", "+Inf")
    assert [found["shoal_work_seconds_bucket", "a", bound] for bound in bounds] == [0, 1, 2, 3]
    assert found["shoal_work_seconds_sum", "a"] == pytest.approx(100.003)
    assert [found["shoal_work_errors_total", kind] for kind in ("a", "never")] == [1, 0]


async def test_any_path_can_be_a_label(registry, port):
    with registry.reading(lambda: [gauge("disk", "Text.", {'/ä "b"\n\udce9': 1}, "path")]):
        assert (await samples(port))["shoal_disk", '/ä "b"\\x0a\\xe9'] == 1


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"GET /metrics?a=b HTTP/1.0\r\n\r\n", 200),
        (b"GET / HTTP/1.1\r\n\r\n", 404),
        (b"POST /metrics HTTP/1.1\r\n\r\n", 405),
        (b"\x16\x03\xff\r\n\r\n", 400),
        (b"GET /metrics HT", 400),
        (b"GET /metrics HTTP/1.1\r\n" + b"a: b\r\n" * 200 + b"\r\n", 400),
        (b"G" * endpoint.HEAD_BYTES_MAX, 400),
    ],
    ids=["query", "path", "method", "binary", "cut", "headers", "long"],
)
async def test_request_gets_its_status(port, sent, status):
    assert (await ask(port, sent))[0] == status


async def test_idle_connections_give_way(port, monkeypatch):
    monkeypatch.setattr(endpoint, "EXCHANGE_S", 3600)
    idle = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(endpoint.CONNECTIONS_MAX)]
    assert (await ask(port))[0] == 200
    assert await idle[0].receive_some() == b""
    for stream in idle:
        await stream.aclose()


async def test_silent_client_is_closed(port, monkeypatch):
    monkeypatch.setattr(endpoint, "EXCHANGE_S", 0.01)
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        assert await stream.receive_some() == b""


async def test_source_that_fails_costs_only_the_scrape(registry, port, caplog):
    with registry.reading(lambda: [1 / 0]):
        assert (await ask(port))[0] == 500
    assert "ZeroDivisionError" in caplog.text
    assert (await ask(port))[0] == 200


@pytest.mark.long
def test_address_of_a_port_may_come_later():
    require_hosts()
    program = """
import functools, os, trio
from shoalfs.base.metrics import endpoint, registry

async def main():
    os.system("ip link set lo up")
    async with trio.open_nursery() as nursery:
        await nursery.start(functools.partial(endpoint.serve, registry.REGISTRY, "192.0.2.1", 9740, may_be_absent=True))
        os.system("ip address add 192.0.2.1/32 dev lo")
        stream = await trio.open_tcp_stream("192.0.2.1", 9740)
        await stream.send_all(b"GET /metrics HTTP/1.1\\r\\nHost: a\\r\\n\\r\\n")
        print(await stream.receive_some())
        nursery.cancel_scope.cancel()

trio.run(main)"""
    assert b" 200 " in subprocess.check_output(["unshare", "--net", sys.executable, "-c", program], timeout=60)
