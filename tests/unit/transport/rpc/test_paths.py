"""A server with several addresses, on loopback. tests/chaos/test_ports.py has real ports."""

import ipaddress
from collections import Counter
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import pytest
import trio

from harness.in_process.gated_server import certified, until
from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import MIB
from shoalfs.base.method import Method, Nothing
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.speeds import Work
from shoalfs.cli.reports import ports
from shoalfs.cli.reports.connections import Server
from shoalfs.transport.carriers.bare_link import socket_of
from shoalfs.transport.carriers.local_ports import Path, Port, device_to_bind, paths_to
from shoalfs.transport.rpc import path_state
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.path_state import PathState, soonest
from shoalfs.transport.rpc.port_reports import troubles
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link_status import REPORT_PATHS, PathReport, Ports, ReportPaths
from shoalfs.transport.wire.session import Hello

A, B = HOSTS = ("127.0.0.2", "127.0.0.3")
ONCE = Method(1, "once", Nothing, Nothing, roles=frozenset({"client"}))
FETCH = Method(2, "fetch", Nothing, Nothing, roles=frozenset({"client"}), fetched_bytes=lambda _: MIB)


@pytest.fixture
def make_site(tmp_path, monkeypatch):
    """Nothing comes back from the addresses in ``cut``. ``asked``: at which address each request has arrived."""

    @asynccontextmanager
    async def make(hosts=HOSTS, certified_host=A):
        site = SimpleNamespace(cut=set(), asked=[], dialled=[], service=Service())
        carriers = certified(tmp_path, host=certified_host)
        client = carriers("gpu", "client")
        dial_path, site.known = client.dial_path, client.known.by_first

        async def answer(call, request, payload):
            site.asked.append(host := socket_of(call.connection._link).getsockname()[0])
            await until(lambda: host not in site.cut)
            return Nothing()

        async def dial(address, path):
            site.dialled.append(path.host)
            await until(lambda: path.host not in site.cut)
            return await dial_path(address, path)

        client.dial_path = dial
        monkeypatch.setattr(path_state, "SILENT_S", 0.1)
        monkeypatch.setattr(path_state, "silent_s", lambda sock: 9 * (sock.getpeername()[0] in site.cut))
        for method in (ONCE, FETCH):
            site.service.add(method, answer)
        hello = Hello(role="chunkserver", hosts=hosts, takes_paths=True)
        async with trio.open_nursery() as site.nursery:
            site.address = await site.nursery.start(serve, carriers("n", "storage"), f"tcp:{A}:0", site.service, hello)
            async with open_network(client, Hello(name="gpu")) as site.network:
                site.call = lambda method: site.network.call(site.address, method, Nothing())
                site.working = lambda: [one.path.host for one in site.network.router.working(site.address)]
                yield site
            site.nursery.cancel_scope.cancel()

    return make


async def connect_both(site):
    await site.network.hello(site.address)
    await until(lambda: site.working() == [A, B])


def metric():
    families = [family for family in REGISTRY.collect() if family.name == "port_trouble"]
    return [labels for family in families for labels, value in family.values.items() if value]


async def test_one_address_has_one_connection_and_no_reports(make_site):
    async with make_site(hosts=()) as site:
        await site.call(FETCH)
        assert not site.network.router.several
        assert site.service.counters == {"connections": 1, "requests": 1}


@pytest.mark.long
async def test_call_on_a_dead_path_is_repeated_only_if_it_may_be(make_site):
    async with make_site() as site:
        await connect_both(site)
        site.cut.add(A)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.call, FETCH)
            with pytest.raises(PeerUnreachable, match="no packet comes back"):
                await site.call(ONCE)
        assert site.asked == [A, A, B]
        await until(lambda: metric() == [(A, "down")])
        await site.call(ONCE)
        site.cut.clear()
        await until(lambda: site.working() == [A, B] and not metric())


async def test_silence_on_all_paths_ends_no_call(make_site):
    async with make_site() as site:
        await connect_both(site)
        site.cut.update(HOSTS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.call, ONCE)
            await trio.sleep(1.2)
            site.cut.clear()
        assert site.working() == [A, B]


async def test_notification_arrives_before_its_path_is_given_up(make_site):
    async with make_site() as site:
        await connect_both(site)
        site.network.notify_now(site.address, ONCE, Nothing())
        await until(lambda: sorted(site.asked) == [A, B])


async def test_unreachable_address_is_dialled_first_only_once(make_site):
    async with make_site() as site:
        site.known[A] = HOSTS
        site.cut.add(A)
        for first in (A, B):
            site.dialled.clear()
            (await site.network.router.dial(site.address)).close()
            assert site.dialled[0] == first


async def test_handshake_that_a_cut_has_stopped_is_made_on_another_path(make_site, monkeypatch):
    greet = Connection.greet

    async def greet_unless_cut(connection, timeout_ms):
        if socket_of(connection._link).getpeername()[0] == A:
            with closing(connection._link):
                await trio.sleep_forever()
        return await greet(connection, timeout_ms)

    monkeypatch.setattr(Connection, "greet", greet_unless_cut)
    monkeypatch.setattr("shoalfs.transport.rpc.router._HANDSHAKE_S", 0.5)
    async with make_site() as site:
        site.known[A] = HOSTS
        await site.call(ONCE)
        assert site.asked == [B]


async def test_server_without_proof_of_the_first_address_is_away(make_site):
    async with make_site(certified_host=B) as site:
        site.known[A] = HOSTS
        with pytest.raises(PeerUnreachable, match="not valid for"):
            await site.call(ONCE)
        assert not site.asked


async def test_server_closes_only_the_abandoned_connection(make_site):
    async with make_site() as site:
        await connect_both(site)
        await until(lambda: len(site.service.accepted) == 2)
        first, second = sorted(site.service.accepted, key=lambda one: one.number)
        await site.network.call(site.address, REPORT_PATHS, ReportPaths((), (second.peer.token, bytes(16))))
        assert second.ended
        assert not first.ended


def test_paths_pair_the_ports_of_each_subnet():
    here = {"10.0.0.1": "eth0", "10.0.0.5": "eth0", "10.0.0.2": "eth1", "10.1.0.1": "eth2"}
    local = [Port(device, ip, ipaddress.ip_interface(f"{ip}/24").network) for ip, device in here.items()]
    found = paths_to({"a": "10.0.0.8", "b": "10.0.0.9", "c": "10.1.0.8", "d": "fd00::1"}, local)
    assert ", ".join(map(str, found)) == (
        "a from 10.0.0.1, b from 10.0.0.2, c from 10.1.0.1, d, a from 10.0.0.2, b from 10.0.0.1"
    )
    assert [device_to_bind(ip, local) for ip in ("10.0.0.2", "10.1.0.1", "")] == ["eth1", "", ""]


def test_shares_follow_the_speeds_and_a_slow_path_is_named():
    fast, slow = paths = [PathState(Path(host, host)) for host in HOSTS]
    for state, mib in ((fast, 900), (slow, 100)):
        state.gauge.recent = state.gauge.untaken = Work(mib * MIB, 2.5)
        state.count_work(1)
    shares = Counter()
    for _ in range(100):
        (chosen := soonest(paths, MIB, 0.0)).gauge.begin(MIB, 0.0)
        shares[chosen] += 1
    assert shares == {fast: 90, slow: 10}
    assert [one.slower_than(paths) for one in paths] == [0, 9]


WELL = ("other", PathReport(A, "y", is_measured=True))


@pytest.mark.parametrize(
    ("unlinked", "report", "others", "line"),
    [
        ([A], {"is_down": True}, [], f"port {A} of n is down: it has no link"),
        ([], {"is_down": True, "lacks_link": True}, [], "port x of gpu is down: it has no link"),
        ([], {"is_down": True}, [], f"port {A} of n is down: no packets pass between it and x"),
        ([], {"is_down": True}, [WELL], f"port x of gpu is down: no packets pass between it and {A}"),
        ([], {"slower": 9}, [], f"port {A} of n is slow: its path to x is 9 times slower"),
        ([], {"slower": 9}, [WELL], "port x of gpu is slow"),
    ],
)
def test_status_names_the_port_at_fault(unlinked, report, others, line):
    found = troubles(HOSTS, unlinked, [("gpu", PathReport(A, "x", **report)), *others])
    rows = ports.as_rows({Server("n", ""): Ports(HOSTS, tuple(found))})
    (shown,) = ports.lines(rows, are_risks=True) + ports.lines(rows, are_risks=False)
    assert shown.startswith(line)
