"""Clusters on machines without systemd, as in containers. tests/system/test_systemd_cluster.py has those with it."""

import contextlib
import json
import os
import signal

import pytest

from harness.cluster import require_fuse
from harness.machine.files import Files
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import KEYS, boot, eventually, wait_healthy

pytestmark = pytest.mark.long


@pytest.fixture
def make_machines():
    require_hosts()
    require_fuse()
    with contextlib.ExitStack() as stack:

        def make(*names):
            hosts = stack.enter_context(contextlib.closing(Hosts(len(names), disk_mib=512)))
            machines = boot(hosts, *names)
            stack.callback(lambda: print(*(machine.logs() for machine in machines), sep="\n"))
            return machines

        yield make


def test_cluster_of_one_machine_grows_and_renews_its_certificates_by_itself(make_machines):
    laptop, server = make_machines("laptop", "server")
    files = Files()
    laptop.run("shoal up /mnt/shoal -d")
    files.write(laptop)
    laptop.refuses("shoal cluster init", "shoal cluster init --grow")
    join = laptop.run("shoal cluster init --grow --certificate-life 30s")
    files.verify(laptop)
    laptop.refuses("shoal down --purge --yes", "no cluster in this directory")
    laptop.refuses("shoal up /mnt/shoal -d", "is in use for")
    server.run("echo 127.0.1.1 server >/etc/hosts")
    server.refuses(f"{join} --address server", "which other machines cannot reach")
    for machine in (laptop, server):
        machine.run(f"echo {server.host.address} server >/etc/hosts")
    server.run(f"{join} --disk /srv/disk1 --address server")
    server.run("shoal mount -d shoal: /mnt/shoal")
    files.verify(server)
    assert any("the certificate of server expires on" in note for note in laptop.json("shoal status")["notes"])

    certificate = server.path(f"{KEYS}/host.pem")
    first = certificate.read_bytes()
    eventually(lambda: certificate.read_bytes() != first, "the certificate is renewed")
    files.write(server)
    files.verify(laptop)
    eventually(lambda: "would be lost if" not in str(laptop.json("shoal status")), "both machines have each chunk")

    server.run("shoal cluster stop")
    server.run("shoal cluster start")
    wait_healthy(laptop)
    server.run("shoal cluster leave --force --purge --yes")
    eventually(server.is_idle, "nothing runs on the machine that has left")
    assert server.files() == {"var/lib/shoalfs/" + part for part in ("conf", "data", "log", "run", "sock")}


@pytest.mark.release
def test_status_and_doctor_name_a_wrong_clock_name_and_authority(make_machines):
    a, other = make_machines("a", "other")
    for machine in (a, other):
        machine.run("shoal cluster init")
    a.run(f"echo {a.host.address} alias >/etc/hosts")
    a.path("/srv/other.pem").write_bytes(other.path(f"{KEYS}/ca.pem").read_bytes())

    def by_hand(name: str, host: str, ca: str) -> str:
        tls = f'[tls]\nca = "{ca}"\ncert = "{KEYS}/host.pem"\nkey = "{KEYS}/host.key"\n'
        a.path(f"/srv/{name}.toml").write_text(f'{tls}[mount]\nmds = ["tcp:{host}:7400"]\n')
        return f"shoal {{}} --config /srv/{name}.toml"

    for line, why in (
        ("faketime -f +2h shoal {}", "the clock of this machine is 7"),
        (by_hand("name", "alias", f"{KEYS}/ca.pem"), "not valid for 'alias': use a name"),
        (by_hand("authority", a.host.address, "/srv/other.pem"), "that the other's tls.ca has signed"),
    ):
        for command in ("status", "doctor"):
            done = a.attempt(line.format(command))
            assert (done.returncode, why in done.stdout + done.stderr) == (1, True), done


@pytest.mark.release
def test_client_token_warns_of_full_access_and_readmit_keeps_grants(make_machines):
    server, guest = make_machines("server", "guest")
    server.run("shoal cluster init")
    for options in ("", " --name guest"):
        assert "access to all files" in server.attempt(f"shoal cluster token create client{options}").stderr
    server.run("shoal client allow guest --path / --read-only")
    named = server.attempt("shoal cluster token create client --name guest")
    assert named.stderr == ""
    guest.run(named.stdout.strip())
    assert "access to all files" in server.attempt("shoal cluster token create client").stderr

    guest.run("rm -r /etc/shoalfs")
    guest.run(server.run("shoal cluster readmit guest"))
    assert server.json("shoal client list")["clients"][0]["grants"][0]["read_only"]
    server.run("shoal client enforce")
    assert server.attempt("shoal cluster token create client").stderr == ""


@pytest.mark.release
def test_server_that_joins_later_gets_the_cipher_and_status_names_one_without_it(make_machines):
    a, b = make_machines("a", "b")
    a.run("shoal cluster init --disk /srv/disk1 --replicas 1")
    a.run("""sed -i '/^\\[tls\\]/a cipher = "aes256"' /etc/shoalfs/shoal.toml""")
    a.run("shoal cluster stop && shoal cluster start")
    b.run(f"{a.run('shoal cluster token create storage').strip()} --disk /srv/disk1")

    def takes(suite):
        address = a.json("shoal target list")[-1]["address"].removeprefix("tcp:")
        probe = f"openssl s_client -connect {address} -tls1_3 -ciphersuites {suite} </dev/null"
        return f"Cipher is {suite}" in a.attempt(probe).stdout

    assert (takes("TLS_AES_256_GCM_SHA384"), takes("TLS_AES_128_GCM_SHA256")) == (True, False)
    assert "accept keys" not in a.attempt("shoal status").stdout
    b.run("sed -i /^cipher/d /etc/shoalfs/shoal.toml && shoal cluster stop && shoal cluster start")
    eventually(lambda: "accept keys below 256 bits: b:" in a.attempt("shoal status").stdout, "status names it")


@pytest.mark.release
def test_interrupted_replace_and_rejoin_can_be_finished(make_machines):
    a, b = make_machines("a", "b")
    b.run(a.run("shoal cluster init --disk /srv/disk1 --replicas 1"))
    assert [row["machine"] for row in a.json("shoal top --interval 0.1")["servers"]] == ["a", "b", "a"]

    # The state that `target replace` leaves if it is interrupted while it waits.
    a.run("mkdir -m 700 /srv/new")
    a.run("shoal target add a /srv/new")
    a.run("shoal target drain 1")
    a.run("shoal target replace 1 /srv/new")
    assert [row["id"] for row in a.json("shoal target list")] == [2]
    a.refuses("shoal target replace 1 /srv/new", "see `shoal target list`")

    a.run("shoal dump /srv/dump")
    b.run("shoal cluster stop")
    a.run("shoal cluster restore /srv/dump")
    listener = (
        "import socket, subprocess, sys; s = socket.create_server(('', 7400)); exit(subprocess.call(sys.argv[1:]))"
    )
    assert "in use" in b.attempt(f'python -c "{listener}" shoal cluster restore --rejoin').stderr
    b.refuses("shoal cluster restore --rejoin", "`shoal cluster start`")
    b.run("shoal cluster start")
    eventually(lambda: [row["is_voter"] for row in a.json("shoal raft status")] == [True] * 2, "both nodes vote")
    assert len(b.run("ls -d /var/lib/shoalfs/mds/before-restore-*/store").split()) == 1


@pytest.mark.release
def test_a_reader_joins_with_one_command_is_not_needed_and_is_removed(make_machines):
    a, b = make_machines("a", "b")
    join = a.run("shoal cluster init --disk /srv/disk1 --replicas 1")
    b.run(f"{join} --reader")
    b.refuses(join, "has joined with --reader")
    eventually(lambda: a.attempt("shoal raft status").returncode == 0, "the group is well")
    assert a.json("shoal status")["readers"] == [2]
    assert [row["state"] for row in a.json("shoal raft status")] == ["leader", "reader"]
    b.refuses("shoal cluster remove a", "has the only metadata node")
    files = Files()
    for machine in (a, b):
        machine.run("shoal mount -d shoal: /mnt/shoal")
    files.write(a)
    files.verify(b)
    b.run("shoal umount /mnt/shoal")
    b.run("shoal cluster stop")
    files.write(a)
    a.run("shoal cluster remove b")
    assert a.json("shoal status")["readers"] == []


@pytest.mark.release
def test_stop_keeps_quorum_and_last_copy_and_an_announced_server_is_awaited(make_machines):
    a, b, c, d = make_machines("a", "b", "c", "d")
    a.run("shoal cluster init --disk /srv/disk1")
    for machine, role, disk in (
        (b, "metadata", ""),
        (c, "metadata", " --disk /srv/disk1"),
        (d, "storage", " --disk /srv/disk1"),
    ):
        machine.run(a.run(f"shoal cluster token create {role}") + disk)
    a.run("shoal status --wait")
    d.refuses("shoal status --wait", "not for admin")

    def of_d():
        return next(row for row in a.json("shoal status")["targets"] if row["node"] == "d")

    # Each stop follows the one before at once, when the leader still counts that server as up.
    c.run("shoal cluster stop")
    b.refuses("shoal cluster stop", "ends the quorum of the metadata nodes, while mds 3 is down")
    d.refuses("shoal cluster stop --back-in 1h", "placement groups, while target 2 on c is down")
    assert of_d()["back_by_ns"] is None
    b.run("shoal cluster stop --force")
    a.refuses("shoal status --wait --timeout 1s", "the metadata service has no leader")
    for machine in (b, c):
        machine.run("shoal cluster start")
    a.run("shoal status --wait")

    d.run("shoal cluster stop --back-in 1h")
    late = a.attempt("shoal status --wait --timeout 2s")
    assert (late.returncode, "d is expected back by" in late.stdout) == (1, True), late
    eventually(lambda: of_d()["state"] == "down", "d is declared down")

    # Without the announcement, the next leader would replace it after a second.
    for machine in (a, b, c):
        machine.run("sed -i '/^\\[mds\\]/a target_out_ms = 1000' /etc/shoalfs/shoal.toml")
        os.kill(json.loads(machine.path("/var/lib/shoalfs/run/mds.json").read_text())["process"]["pid"], signal.SIGHUP)
    logs = [machine.path("/var/lib/shoalfs/log/mds.log") for machine in (a, b, c)]
    eventually(lambda: all("reloaded" in log.read_text() for log in logs), "the nodes have the shorter time")
    number = a.json("shoal status")["leader"] % 3 + 1
    eventually(lambda: a.attempt(f"shoal mds transfer-leader {number}").returncode == 0, "the leader hands over")
    eventually(lambda: "as announced" in a.attempt("shoal status").stdout, "the next leader waits for d")
    a.run("shoal node resume d --back-in 2s")
    eventually(lambda: of_d()["state"] == "out", "the announcement has ended by itself")
    a.refuses("shoal node resume d --back-in 1h", "is already out")


@pytest.mark.release
def test_backup_dir_of_init_and_join_gets_dumps_and_is_a_new_directory_of_its_own(make_machines):
    a, b = make_machines("a", "b")
    init = "shoal cluster init --disk /srv/disk1 --replicas 1 --backup-dir"
    a.refuses(f"{init} /etc", "not an empty directory")
    for directory in ("/srv/disk1/shoal/dumps", "/var/lib/shoalfs/mds/dumps"):
        a.refuses(f"{init} {directory}", "it overlaps with")
    join = a.run(f"{init} /srv/disk1/dumps")
    a.refuses(f"{init} /srv/disk1/other", "backup_dir already has another value")
    b.refuses(f"{a.run('shoal cluster token create client')} --backup-dir /srv/disk1/dumps", "keeps no metadata")
    b.run(f"{join} --backup-dir /srv/disk1/dumps")
    for machine in (a, b):
        eventually(lambda one=machine: list(one.path("/srv/disk1/dumps").glob("shoal-*.jsonl")), "there is a dump")
    a.run(f"{init} /srv/disk1/dumps")
