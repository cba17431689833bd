"""`shoal cluster cleartext` with real daemons, a mount and Python clients."""

import itertools
import json
import random
from pathlib import Path

import pytest

from harness.cluster import COMMAND_S
from harness.daemons.certified import Certified
from harness.waits import wait_until

DATA = random.Random(1).randbytes(1 << 20)
NETWORK = "127.0.0.0/8"
_numbers = itertools.count()


def status(cluster):
    return json.loads(cluster.attempt("status", "--json").stdout)


def in_the_clear(cluster):
    links = [link for link in status(cluster)["links"] if link["carrier"] == "cleartext"]
    assert all(link["server"].startswith("disk") for link in links)
    return links


@pytest.mark.release
def test_file_data_travels_in_the_clear_while_the_operator_allows_it():
    with Certified(chunkserver="local_reads = false") as cluster:
        name, guest = cluster.machine(), cluster.machine()
        config = Path(cluster.config(name))
        config.write_text(config.read_text() + 'replication = "chain"\n')
        cluster.allow(guest, "/", "--read-only")
        mnt = cluster.mount(name)

        def pass_a_file(reader):
            (mnt / (path := f"file{next(_numbers)}")).write_bytes(DATA)
            with reader.open(f"/{path}", "rb") as file:
                assert file.read() == DATA

        def peers_after_a_file(reader):
            pass_a_file(reader)
            return {(link["role"], link["peer"]) for link in in_the_clear(cluster)}

        def all_use_it(reader):
            """The mount for its writes, the chunkservers for their chains, and the reader."""
            roles = [role for role, _ in peers_after_a_file(reader)]
            return roles.count("client") == 2 and "chunkserver" in roles

        with cluster.connect(cluster.machine()) as client:
            assert not peers_after_a_file(client)
            assert status(cluster)["cleartext_networks"] == []
            assert "its network is 127.0.0.0/8" in cluster.attempt("cluster", "cleartext", "127.0.0.1/8").stderr
            assert cluster.attempt("cluster", "cleartext", NETWORK, machine=name).returncode
            assert json.loads(cluster.run("cluster", "cleartext", NETWORK, "--json"))["networks"] == [NETWORK]
            wait_until(lambda: all_use_it(client), "all send in the clear", COMMAND_S)
            assert f"file data is not encrypted within {NETWORK}" in cluster.attempt("status").stdout

            assert "cleartext is off" in cluster.run("cluster", "cleartext", "--off")
            wait_until(lambda: not in_the_clear(cluster), "all connections are in TLS", COMMAND_S)
            assert not peers_after_a_file(client)

        cluster.run("cluster", "cleartext", NETWORK)
        with cluster.connect(guest) as restricted:
            clients = set()

            def the_mount_uses_it():
                clients.update(peer for role, peer in peers_after_a_file(restricted) if role == "client")
                return clients

            wait_until(the_mount_uses_it, "it is on again", COMMAND_S)
            assert len(the_mount_uses_it()) == 1, "the restricted client stays in TLS"
