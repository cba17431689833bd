"""The numbers of `shoal top`, also across new connections and restarts."""

import pytest

from shoalfs.cli.reports.rates import Sample, Server, between
from shoalfs.cli.reports.top import show
from shoalfs.mds.messages import SessionInfo
from shoalfs.transport.wire.link_status import Activity, Traffic

A, B = Server("a", "unix:/a", "chunkserver"), Server("b", "unix:/b", "chunkserver")
SESSIONS = [SessionInfo(1, "host:1:/idle", 0, 0), SessionInfo(2, "host:12:/mnt/a:b", 0, 0)]


def told(clock_s, requests, connection=1, run=b"1"):
    traffic = Traffic(requests, 0, requests * 0.003, requests * 100, requests * 7)
    return Activity(run, clock_s, clock_s / 4, 1, 0, traffic, {connection: ("host:12", traffic)})


def test_mount_is_the_sum_of_all_servers_each_by_its_own_clock():
    before = Sample({A: told(0, 10), B: told(500, 0)}, SESSIONS)
    view = between(before, Sample({A: told(2, 30), B: told(504, 20)}, SESSIONS))
    assert [(row["requests_per_s"], row["cpu_percent"]) for row in view["servers"]] == [(10, 25), (5, 25)]
    keys = ("client", "written_bytes_per_s", "read_bytes_per_s", "data_latency_ms")
    assert [[row[key] for key in keys] for row in view["mounts"]] == [
        ["host:12:/mnt/a:b", 1500, 105, 3],
        ["host:1:/idle", 0, 0, None],
    ]


def test_new_connection_counts_from_zero():
    view = between(Sample({A: told(0, 10)}, SESSIONS), Sample({A: told(1, 12, connection=2)}, SESSIONS))
    assert view["mounts"][0]["data_requests_per_s"] == 12


@pytest.mark.parametrize("now", [told(1, 2, run=b"2"), "Connection refused"])
def test_server_that_restarted_or_is_down_has_no_rates(now):
    (row,) = between(Sample({A: told(0, 10)}, []), Sample({A: now}, []))["servers"]
    assert row["requests_per_s"] is None
    assert row["trouble"]


def test_large_cluster_fits_the_screen_and_shows_its_trouble(capsys):
    servers = [A._replace(name=f"node{number}") for number in range(200)]
    sessions = [SessionInfo(number, f"host:{number}:/mnt", 0, 0) for number in range(1000)]
    now = Sample({**dict.fromkeys(servers, told(1, 5)), B: "refused"}, sessions)
    show(between(Sample(dict.fromkeys(servers, told(0, 0)), sessions), now), 16)
    shown = capsys.readouterr().out
    assert shown.count("\n") < 24
    assert all(text in shown for text in ("b: refused", "host:12:/mnt", "1185 more"))


def test_metadata_node_is_shown_with_its_machine(capsys):
    up, down = (Server(f"mds {node}", f"tcp:{name}:1", "mds", name) for node, name in enumerate("ab", 1))
    show(between(Sample({up: told(0, 0)}, []), Sample({up: told(1, 5), down: "refused"}, [])), 16)
    shown = capsys.readouterr().out
    assert "mds 1 (a)" in shown
    assert "mds 2 (b): refused" in shown
