"""The life of a cluster on machines of their own, by the commands of docs/operations/cluster.md."""

import contextlib
import hashlib
import os
import random
import re
import stat
import sys
from pathlib import Path

import pytest

from harness.cluster import require_fuse, wait_until
from harness.daemons import next_release
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import Machine, boot
from harness.workloads.workload import stored_bytes
from shoalfs.transport.carriers.signing import new_key

pytestmark = pytest.mark.long

MANUAL = (Path(__file__).parents[2] / "docs/operations/cluster.md").read_text()
FSTAB = "echo 'shoal: /mnt/shoal shoal _netdev,nofail 0 0' >>/etc/fstab"
KEYS = "/etc/shoalfs/shoal"
PATIENCE_S = 90.0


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


class Files:
    """Written through one mount, and compared through others."""

    def __init__(self):
        self._chance = random.Random(20)
        self._digests = {}

    def write(self, machine: Machine) -> None:
        for size_bytes in (100, 300_000, 1_500_000):
            name, data = f"file-{len(self._digests)}", self._chance.randbytes(size_bytes)
            with open(machine.path(f"/mnt/shoal/{name}"), "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            self._digests[name] = hashlib.sha256(data).digest()

    def verify(self, machine: Machine) -> None:
        paths = machine.path("/mnt/shoal").glob("file-*")
        assert {path.name: hashlib.sha256(stored_bytes(path)).digest() for path in paths} == self._digests


def eventually(condition, what):
    wait_until(condition, what, PATIENCE_S)


def wait_healthy(machine: Machine) -> None:
    eventually(lambda: machine.attempt("shoal status").returncode == 0, "the cluster is healthy")


def certificates(machine: Machine) -> dict[str, tuple[str, str]]:
    return {row["name"]: (row["role"], row["state"]) for row in machine.json("shoal cluster cert list")}


def known_nodes(machine: Machine) -> set[str]:
    return set(machine.path(f"{KEYS}/nodes").read_text().split())


def test_cluster_is_founded_loses_its_first_machine_and_is_left(make_machines, tmp_path):
    a, b, c, d, e, train1 = machines = make_machines("a", "b", "c", "d", "e", "train1")
    files = Files()

    # Founding. The client joins while there is one metadata node, and has to learn of the others.
    join_b = a.run("shoal cluster init --disk /srv/disk1")
    join_train1 = a.run("shoal cluster token create client")
    train1.run(join_train1)
    for line in (FSTAB, "mount -a", "mount -a"):
        train1.run(line)
    b.run(f"{join_b} --disk /srv/disk1")
    assert any("2 metadata nodes have no quorum" in risk for risk in a.json("shoal status")["risks"])
    (join_c,) = a.run("shoal cluster add-metadata").splitlines()
    c.run(f"{join_c} --disk /srv/disk1")
    join_d = a.run("shoal cluster token create storage")
    bad_input_changes_nothing(a, d, e, join_d, used=join_train1)
    half_finished_join_is_repeated(a, d, f"{join_d} --disk /srv/disk1")
    wait_healthy(a)
    (risk,) = a.json("shoal status")["risks"]
    assert "left on its disk" in risk, "these machines have small disks"
    files.write(train1)
    b.run("shoal mount -d shoal: /mnt/shoal")
    files.verify(b)
    keys_are_private(a, d, train1)
    client_is_no_operator(train1)
    remount_changes_flags_only(train1)

    # The first machine is lost, with a metadata node and a chunkserver.
    eventually(lambda: len(known_nodes(train1)) == 3, "the client knows all metadata nodes")
    a.crash()
    files.write(train1)
    files.verify(b)
    b.run("shoal cluster remove a")
    (join_again,) = b.run("shoal cluster add-metadata").splitlines()
    d.run(join_again)
    (made,) = b.json("shoal cluster token create storage")
    e.run(f"shoal cluster join {made['token']} --disk /srv/disk1")
    assert b.json("shoal cluster token list") == []
    before = train1.path(f"{KEYS}/host.pem").read_bytes()
    train1.run("shoal cluster cert renew")
    assert train1.path(f"{KEYS}/host.pem").read_bytes() != before
    assert known_nodes(train1) == {f"tcp:{one.host.address}:7400" for one in (b, c, d)}
    train1.run("mount -a")
    assert certificates(b) == {
        "a": ("metadata", "revoked"),
        **dict.fromkeys("bcd", ("metadata", "valid")),
        "e": ("storage", "valid"),
        "train1": ("client", "valid"),
    }
    assert [row["is_voter"] for row in b.json("shoal raft status")] == [True] * 3

    disk_is_replaced(b, c)
    client_profiles_its_mount(train1)
    cluster_is_upgraded(next_release.install(tmp_path), files, b, (c, d, e), train1)
    b.run("shoal fsck --deep")

    # Leaving.
    e.refuses("shoal cluster leave", "first run `shoal cluster remove e`")
    b.run("shoal cluster remove e")
    e.run("shoal cluster leave --purge --yes")
    assert e.files() == {"var/lib/shoalfs/" + part for part in ("conf", "data", "log", "run", "sock")}
    files.write(b)
    files.verify(train1)
    revoked_client_is_locked_out(b, train1)
    train1.run("shoal cluster leave")
    assert not train1.path(KEYS).exists()
    eventually(lambda: train1.is_idle() and e.is_idle(), "nothing runs on the machines that have left")
    files.verify(b)
    dump_is_restored(b, c, d)
    b.run("shoal cluster remove b")  # the leader, by itself
    b.run("shoal cluster leave")
    c.run("shoal mount -d shoal: /mnt/shoal")
    files.verify(c)
    c.refuses("shoal cluster remove c", "pool default needs 2 targets")
    c.run("shoal cluster leave --force")
    assert c.attempt("findmnt /mnt/shoal").returncode == 1
    assert b.path("/srv/disk1/shoal/target.json").exists(), "data stay without --purge"

    typed = {machine.name: machine.typed for machine in machines}
    documented = re.findall(r"^    (\w+)# (.*?)(?:  +#.*)?$", MANUAL, re.MULTILINE)
    assert len(documented) > 20
    for name, line in documented:
        assert name == "laptop" or typed[name] & {line, f"{line} -o json"}, f"not tested: {name}# {line}"


def bad_input_changes_nothing(a: Machine, d: Machine, other: Machine, join: str, used: str) -> None:
    """``join`` is good afterwards."""
    expired = a.run("shoal cluster token create client --life 1s")
    revoked = a.run("shoal cluster token create operator")
    eventually(lambda: len(a.json("shoal cluster token list")) == 2, "a token has expired")
    (ident,) = (row["id"] for row in a.json("shoal cluster token list") if row["role"] == "operator")
    a.run(f"shoal cluster token revoke {ident}")
    good = f"{join} --disk /srv/disk1"
    d.refuses(used, "was used by train1")
    d.refuses(revoked, "was revoked")
    d.refuses(expired, "has expired on")
    d.refuses(f"{join[:-9]} --disk /srv/disk1", "cut off")
    d.refuses(join, "name its disks")
    d.refuses(f"{good} --name b", "the name b is taken")
    d.refuses(f"{good} --address {a.host.address}", "give an address of this machine")
    d.refuses(f"faketime -f +2h {good}", "the clock of this machine is 7")
    listener = (
        "import socket, subprocess, sys; s = socket.create_server(('', 7410)); exit(subprocess.call(sys.argv[1:]))"
    )
    d.refuses(f'{sys.executable} -c "{listener}" {good}', "port 7410 of")
    d.run("mkdir /srv/disk2 && echo 'tmpfs /srv/disk2 tmpfs defaults 0 0' >/etc/fstab")
    d.refuses(f"{join} --disk /srv/disk2", "/srv/disk2, which is not mounted")

    # Another cluster, at the address in a token and on a disk.
    foreign = other.run("shoal cluster init --disk /srv/disk1")
    other.refuses(good, "this machine is in another cluster named shoal")
    other.run("shoal cluster leave")
    other.refuses(good, "/srv/disk1/shoal has data of cluster")
    other.refuses("shoal cluster init", "/var/lib/shoalfs/mds is not empty")
    other.run("rm -r /var/lib/shoalfs /srv/disk1/shoal")
    other.run("shoal cluster init")
    d.refuses(foreign, "is of another cluster")
    other.run("shoal cluster leave --purge --yes")
    d.refuses(foreign, "no metadata node enrols machines")


def half_finished_join_is_repeated(a: Machine, d: Machine, join: str) -> None:
    """The token is used up, and the machine has not written its configuration."""
    d.run("mkdir -p /etc/shoalfs/shoal/nodes")
    d.path(f"{KEYS}/host.key").write_bytes(new_key())
    assert d.attempt(join).returncode == 1
    assert certificates(a)["d"] == ("storage", "valid")
    assert not d.path("/etc/shoalfs/shoal.toml").exists()
    d.run("rmdir /etc/shoalfs/shoal/nodes")
    d.run(join)
    d.run(join)
    d.run("shoal config check /etc/shoalfs/shoal.toml")


def keys_are_private(metadata: Machine, *others: Machine) -> None:
    for machine in (metadata, *others):
        assert machine.path(f"{KEYS}/authority.key").exists() is (machine is metadata)
    for path in (metadata.path(KEYS), *metadata.path(KEYS).glob("*.key"), others[-1].path(f"{KEYS}/host.key")):
        assert not stat.S_IMODE(path.stat().st_mode) & 0o077, path


def client_is_no_operator(client: Machine) -> None:
    client.refuses("shoal cluster token create metadata", "is for client, not for admin")
    assert not os.listxattr(client.path("/mnt/shoal"))
    client.run("shoal doctor")


def remount_changes_flags_only(client: Machine) -> None:
    client.run("mount -o remount,ro /mnt/shoal")
    with pytest.raises(OSError, match="Read-only"):
        client.path("/mnt/shoal/new").mkdir()
    client.refuses("mount -o remount,nolock /mnt/shoal", "mount.no_lock cannot be changed")
    client.run("mount -o remount /mnt/shoal")
    assert client.run("findmnt -no VFS-OPTIONS /mnt/shoal") == "rw,nosuid,nodev,relatime"


def disk_is_replaced(operator: Machine, server: Machine) -> None:
    assert next(row for row in operator.json("shoal target list") if row["id"] == 3)["node"] == server.name
    server.run("install -d -m 700 /srv/disk2/shoal")
    operator.run("shoal target add c /srv/disk2/shoal")
    operator.run("shoal target drain 3 --wait")
    operator.run("shoal target remove 3")


def client_profiles_its_mount(client: Machine) -> None:
    told = client.json("shoal profile /mnt/shoal --seconds 0.1")
    assert told["trouble"] == ""
    assert {row["name"] for row in told["disks"]} == {"the metadata leader", "b", "c", "d", "e"}


def cluster_is_upgraded(
    release: str, files: Files, operator: Machine, servers: tuple[Machine, ...], client: Machine
) -> None:
    """tests/chaos/test_upgrades.py does this under load, and goes back, too."""
    operator.run("shoal dump /srv/before-upgrade")
    for server in (*servers, operator):
        if server is operator:
            server.run("shoal umount /mnt/shoal")
        server.run("shoal cluster stop")
        server.release = release
        server.run("shoal cluster start")
        wait_healthy(operator)
        files.write(client)
    operator.run("shoal mount -d shoal: /mnt/shoal")
    eventually(lambda: len(operator.json("shoal cluster upgrade status")["obstacles"]) == 1, "only a client is old")
    operator.refuses("shoal cluster upgrade finish", "the cluster stays at version")
    client.run("shoal umount /mnt/shoal")
    client.release = release
    client.run("mount -a")
    eventually(lambda: operator.json("shoal cluster upgrade status")["state"] == "ready", "all run the new release")
    operator.run("shoal cluster upgrade finish")
    assert next_release.uses_feature(client.path("/mnt/shoal/fifo"))
    files.verify(client)


def dump_is_restored(first: Machine, *others: Machine) -> None:
    before = certificates(first)
    first.run("shoal umount /mnt/shoal")
    first.run("shoal dump /srv/dump")
    for machine in (first, *others):
        machine.run("shoal cluster stop")
        machine.run("rm -r /var/lib/shoalfs/mds")
    first.run("shoal load /srv/dump --config /etc/shoalfs/shoal.toml")
    for machine in (first, *others):
        machine.run("shoal cluster start")
    assert len(first.json("shoal raft status")) == 3
    assert certificates(first) == before
    first.run("shoal gc release")
    wait_healthy(first)


def revoked_client_is_locked_out(operator: Machine, client: Machine) -> None:
    def connections() -> set[str]:
        links = operator.json("shoal status")["links"]
        return {link["server"] for link in links if link["peer"].startswith(f"{client.name}:")}

    assert len(connections()) > 1, "to the leader and to chunkservers"
    operator.run("shoal cluster cert revoke train1")
    eventually(lambda: not connections(), "the servers have closed its connections")
    with pytest.raises(OSError, match=r"not permitted|Input/output"):
        client.path("/mnt/shoal/file-0").chmod(0o600)
    client.refuses("shoal cluster cert renew", "was revoked")
    assert "was revoked" in client.attempt("shoal doctor").stdout


def test_cluster_of_one_machine_grows_and_renews_its_certificates_by_itself(make_machines):
    laptop, server = make_machines("laptop", "server")
    files = Files()
    laptop.run("shoal up /mnt/shoal -d")
    files.write(laptop)
    laptop.refuses("shoal cluster init", "shoal cluster init --grow")
    join = laptop.run("shoal cluster init --grow --certificate-life 30s")
    files.verify(laptop)
    laptop.refuses("shoal down --purge --yes", "no cluster was made here")
    laptop.refuses("shoal up /mnt/shoal -d", "has the servers of")
    server.run("echo 127.0.1.1 server >/etc/hosts")
    server.refuses(f"{join} --address server", "where no other reaches it")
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


def test_with_systemd_the_servers_are_units_of_their_own_user(make_machines):
    (laptop,) = make_machines("laptop")
    laptop.pretend_systemd()
    files = Files()
    laptop.run("shoal up /mnt/shoal -d")
    files.write(laptop)
    laptop.run("mkdir -m 700 /srv/closed && mkdir /srv/closed/disk")
    laptop.refuses("shoal cluster init --grow --disk /srv/closed/disk", "chmod o+x /srv/closed")
    laptop.run("shoal cluster init --grow --cluster lab --disk /srv/disk1")
    assert {path.name for path in laptop.path("/run").glob("*.enabled")} == {
        "shoal-mds.service.enabled",
        "shoal-chunkserver.service.enabled",
    }
    files.verify(laptop)

    for command in ("cert renew", "stop", "start"):
        laptop.run(f"shoal cluster {command}")
    assert laptop.run("stat -c %U /etc/shoalfs/lab/* /proc/$(cat /run/shoal-mds.service.pid) | sort -u") == "shoalfs"
    files.write(laptop)
    laptop.run("mkdir /mnt/shoal/home /mnt/home && touch /mnt/shoal/home/here && mount -t shoal lab:/home /mnt/home")
    assert os.listdir(laptop.path("/mnt/home")) == ["here"]

    laptop.run("shoal cluster leave --purge --yes")
    eventually(laptop.is_idle, "nothing runs")
    assert not [*laptop.path("/run").glob("*.enabled"), *laptop.path("/etc/systemd/system").glob("shoal*")]
    assert not [*laptop.path("/var/lib/shoalfs/data").iterdir(), *laptop.path("/srv/disk1").iterdir()]
