"""A server with several addresses, on loopback. tests/chaos/test_ports.py has real ports."""

import ipaddress
import resource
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
from shoalfs.transport.carriers.local_ports import Path, Port, device_to_bind, is_chosen, paths_to
from shoalfs.transport.carriers.packet_probe import LOSSY_PACKETS, PacketProbe
from shoalfs.transport.rpc import connection_limit, path_state, router, server_paths
from shoalfs.transport.rpc.client_pool import open_network
from shoalfs.transport.rpc.connection import Connection
from shoalfs.transport.rpc.path_state import PathState, soonest
from shoalfs.transport.rpc.port_reports import troubles
from shoalfs.transport.rpc.server import serve
from shoalfs.transport.rpc.service import Service
from shoalfs.transport.wire.link_status import (
    DROPS_LARGE,
    LOSES_PACKETS,
    PORTS,
    REPORT_PATHS,
    PathReport,
    Ports,
    ReportPaths,
)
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
        carriers = site.carriers = certified(tmp_path, host=certified_host)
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


@pytest.mark.long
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


@pytest.mark.long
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


async def test_probe_is_no_error_for_the_server(make_site):
    async with make_site(hosts=()) as site:
        await site.network.router.server(site.address).probe(None, probe := PacketProbe(LOSSY_PACKETS))
        assert (probe.passes_large, probe.cause) == (True, "")
        await until(lambda: len(site.service.counters) > 1)
        assert site.service.counters == {"connections": 1, "hellos_missing": 1}


@pytest.mark.long
async def test_idle_client_keeps_one_connection_until_it_calls_again(make_site, monkeypatch):
    monkeypatch.setattr(router, "RETRY_S", 0.1)
    async with make_site() as site:
        await connect_both(site)
        with monkeypatch.context() as patch:
            patch.setattr(router, "IDLE_S", 0.1)
            await until(lambda: len(site.service.accepted) == 1)
            await trio.sleep(0.5)
            assert (site.service.counters["connections"], site.working()) == (2, [A, B])
            for state in site.network.router.working(site.address):
                state.used_at -= 600
        await site.call(FETCH)
        await until(lambda: len(site.service.accepted) == 2)


async def test_full_server_says_so_and_blames_no_port(make_site):
    async with make_site() as site, open_network(site.carriers("op", "metadata"), Hello(role="admin")) as operator:
        site.service.limit.most = 1
        await site.call(ONCE)
        await until(lambda: site.service.limit.refused)
        async with open_network(site.carriers("late", "client"), Hello()) as late:
            with pytest.raises(PeerUnreachable, match="no room for more connections"):
                await late.hello(site.address)
        found = (await operator.call(site.address, PORTS, Nothing())).body
        assert not found.troubles
        assert ports.refusals({Server("n", ""): found})[0].startswith(f"n had no room for {found.refused} connections")


@pytest.mark.parametrize(
    ("files", "gib", "most"), [(524_288, 256, 131_072), (524_288, 8, 8_192), (8_192, 1, 4_096), (1_024, 8, 768)]
)
def test_connections_are_limited_by_descriptors_and_memory(monkeypatch, files, gib, most):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    monkeypatch.setattr(connection_limit, "total_bytes", lambda: gib << 30)
    assert connection_limit.connections_max() == most


async def test_client_raises_a_soft_limit_that_is_half_used(make_site, monkeypatch):
    async with make_site(hosts=()) as site:
        limits = [(6, 10)]
        monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
        monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.append(new))
        await site.call(ONCE)
        assert limits[-1] == (10, 10)


async def test_only_chosen_ports_carry_calls(make_site, monkeypatch):
    here = [Port(f"eth{n}", f"127.0.0.{10 + n}", ipaddress.ip_network(host)) for n, host in enumerate(HOSTS)]
    monkeypatch.setattr(server_paths, "local_ports", lambda: here)
    async with make_site() as site:
        site.network._carriers.ports = ("eth1",)
        for method in (ONCE, FETCH, FETCH):
            await site.call(method)
        assert site.asked == [B] * 3
    choices = {"eth*": True, "127.0.0.10": True, "127.0.0.0/24": True, "eth": False, "::/0": False, "[": False}
    assert {choice: is_chosen(here[0], [choice]) for choice in choices} == choices


@pytest.mark.parametrize(
    ("there", "here", "count"), [(4, 4, 8), (1, 4, 4), (4, 1, 4), (2, 8, 16), (3, 4, 12), (8, 8, 16)]
)
def test_few_paths_in_one_subnet_use_all_ports(there, here, count):
    local = [Port(f"eth{n}", f"10.0.0.{n + 1}", ipaddress.ip_network("10.0.0.0/24")) for n in range(here)]
    found = paths_to({str(n): f"10.0.0.{n + 101}" for n in range(there)}, local)
    assert (len(found), len({one.host for one in found}), len({one.local for one in found})) == (count, there, here)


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
        ([], {"is_down": True, "cause": DROPS_LARGE}, [], f"port {A} of n is not used: its path to x drops large"),
        ([], {"is_down": True, "cause": LOSES_PACKETS}, [WELL], f"port x of gpu is not used: its path to {A} loses"),
        ([], {"slower": 9}, [], f"port {A} of n is slow: its path to x is 9 times slower"),
        ([], {"slower": 9}, [WELL], "port x of gpu is slow"),
    ],
)
def test_status_names_the_port_at_fault(unlinked, report, others, line):
    found = troubles(HOSTS, unlinked, [("gpu", PathReport(A, "x", **report)), *others])
    rows = ports.as_rows({Server("n", ""): Ports(HOSTS, tuple(found))})
    (shown,) = ports.lines(rows, are_risks=True) + ports.lines(rows, are_risks=False)
    assert shown.startswith(line)
