"""Certificates of servers are named before their end, and after it."""

import datetime
import socket
from types import SimpleNamespace

import pytest

from harness.in_process.echo_server import Place
from shoalfs.cli.commands.status import Health
from shoalfs.cli.reports import certificates
from shoalfs.cli.reports.certificates import CertificateReport, check_all, check_servers
from shoalfs.cli.reports.connections import Server
from shoalfs.host.connection import Reach
from shoalfs.process.config import TlsTable
from shoalfs.transport.carriers.addresses import Carriers
from unit.base.test_certificate import ENDS, Authority


@pytest.mark.parametrize(
    ("days", "refused", "ending"),
    [
        (-3, "n1 is refused for its certificate (", ""),
        (12, "", "the certificate of n1 expires on "),
        (40, "", ""),
    ],
)
async def test_certificate_of_a_server_is_named_in_time(tmp_path, nursery, days, refused, ending):
    authority = Authority()
    authority.ends = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
    theirs = authority.issue(tmp_path, "server", [])
    authority.ends = ENDS
    ours = authority.issue(tmp_path, "operator", [])
    server = await Place(Carriers.standard(theirs), "tcp:127.0.0.1:0", nursery).start()
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))  # and does not listen
        gone = Server("gone", f"tcp:127.0.0.1:{deaf.getsockname()[1]}")
        found = await check_servers(Carriers.standard(ours), [Server("n1", server.address), gone])
    for sentences, expected in ((found.refused, refused), (found.ending, ending)):
        assert len(sentences) == bool(expected)
        assert all(expected in sentence and "reload them" in sentence for sentence in sentences)


def test_status_dials_servers_only_with_certificates(tmp_path, monkeypatch):
    paths = Authority().issue(tmp_path, "operator", [])
    found = SimpleNamespace(
        raft=SimpleNamespace(members=((1, "tcp:10.9.9.1:7400"), (2, "unix:/run/mds"))),
        map=SimpleNamespace(targets=[SimpleNamespace(node="n1", address="tcp:10.9.9.1:7410")] * 2),
    )
    asked = []

    async def check_servers(carriers, servers):
        asked.extend(server.name for server in servers)
        return CertificateReport(("refused",))

    monkeypatch.setattr(certificates, "check_servers", check_servers)
    assert check_all(Reach(()), found) == CertificateReport()
    assert asked == []
    refused, _ = check_all(Reach((), tls=TlsTable(ca=paths.ca, cert=paths.cert, key=paths.key)), found)
    assert asked == ["mds 1", "n1"]
    assert Health("healthy", ()).with_reasons(refused) == Health("degraded", ("refused",))
    assert Health("broken", ("a",)).with_reasons(refused) == Health("broken", ("a", "refused"))
    assert Health("healthy", ()).with_reasons(()) == Health("healthy", ())
