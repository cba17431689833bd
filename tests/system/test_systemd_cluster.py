"""The life of a cluster on machines that run a real systemd, by the commands of the operators' pages."""

import contextlib
import os
import re
import stat
import sys
from pathlib import Path

import pytest

from harness.daemons import next_release
from harness.machine.files import Files
from harness.machine.machines import KEYS, Machine, eventually, wait_healthy
from harness.machine.systemd import SystemdMachine, booted
from shoalfs.transport.carriers.signing import new_key

pytestmark = pytest.mark.release

PAGES = Path(__file__).parents[2] / "docs/operations"
MANUAL = "".join((PAGES / name).read_text() for name in ("cluster.md", "backup.md"))
(FSTAB,) = re.findall(r"^    train1# (echo .*/etc/fstab)$", MANUAL, re.MULTILINE)
AS_SERVER = "setpriv --reuid shoalfs --regid shoalfs --clear-groups"


@pytest.fixture
def make_machines():
    with contextlib.ExitStack() as stack:
        yield lambda *names: stack.enter_context(booted(*names))


def certificates(machine: Machine) -> dict[str, tuple[str, str]]:
    return {row["name"]: (row["role"], row["state"]) for row in machine.json("shoal cluster cert list")}


def known_nodes(machine: Machine) -> set[str]:
    return set(machine.path(f"{KEYS}/nodes").read_text().split())


def test_cluster_is_founded_loses_its_first_machine_and_is_left(make_machines):
    a, b, c, d, e, train1 = machines = make_machines("a", "b", "c", "d", "e", "train1")
    files = Files()

    # Founding. The client joins while there is one metadata node, and has to learn of the others.
    join_b = a.run("shoal cluster init --disk /srv/disk1")
    join_train1 = a.run("shoal cluster token create client")
    train1.run(join_train1)
    for line in ("mkdir /mnt/shoal", FSTAB, "mount -a", "mount -a"):
        train1.run(line)
    b.run(f"{join_b} --disk /srv/disk1")
    assert any("2 metadata nodes have no quorum" in risk for risk in a.json("shoal status")["risks"])
    (join_c,) = a.run("shoal cluster add-metadata").splitlines()
    assert any("no metadata node writes periodic dumps" in note for note in a.json("shoal status")["notes"])
    c.run(f"{join_c} --disk /srv/disk1 --backup-dir /srv/disk1/dumps")
    eventually(lambda: list(c.path("/srv/disk1/dumps").glob("shoal-*.jsonl")), "the servers' user has written a dump")
    join_d = a.run("shoal cluster token create storage")
    bad_input_changes_nothing(a, d, e, join_d, used=join_train1)
    half_finished_join_is_repeated(a, d, f"{join_d} --disk /srv/disk1")
    wait_healthy(a)
    status = a.json("shoal status")
    (risk,) = status["risks"]
    assert "left on its disk" in risk, "these machines have small disks"
    assert [member["machine"] for member in status["members"]] == ["a", "b", "c"]
    files.write(train1)
    for machine in (b, c):
        machine.run("mkdir /mnt/shoal")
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
    server_is_reinstalled(b, d, files)
    failing_dumps_are_reported(b)
    client_profiles_its_mount(train1)
    cluster_is_upgraded(next_release.install(b.shared), files, b, (c, d, e), train1)
    b.run("shoal fsck --deep")

    # Leaving.
    e.refuses("shoal cluster leave", "first run `shoal cluster remove e`")
    b.run("shoal cluster remove e")
    e.run("shoal cluster leave --purge --yes")
    assert e.files() == set()
    files.write(b)
    files.verify(train1)
    revoked_client_is_locked_out(b, train1)
    train1.run("systemctl enable shoal-mount@mnt-other")
    train1.run("shoal cluster leave")
    assert train1.run("find /etc/systemd -name 'shoal*'") == ""
    assert not train1.path(KEYS).exists()
    eventually(lambda: train1.is_idle() and e.is_idle(), "nothing runs on the machines that have left")
    files.verify(b)
    dump_is_restored(b, c, d)
    b.run("shoal cluster remove b")  # the leader, by itself
    eventually(lambda: "was revoked" in b.attempt("shoal session list").stderr, "the other nodes refuse it")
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
    d.refuses(f"{join[:-9]} --disk /srv/disk1", "truncated")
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
    server.run("install -d -m 700 -o shoalfs /srv/disk2/shoal")
    operator.refuses("shoal target replace 3 /srv/disk1/shoal", "is target 3 of this chunkserver already")
    operator.run("shoal target replace 3 /srv/disk2/shoal")
    assert 3 not in {row["id"] for row in operator.json("shoal target list")}
    config = server.path("/etc/shoalfs/shoal.toml")
    text, count = re.subn(r"(?m)^targets = .*$", "targets = []", config.read_text())
    assert count == 1, text
    config.write_text(text)
    server.run("systemctl reload shoal-mds")  # the upgrade restarts its chunkserver

    config.write_text(f"{text}[nonsense]\n")
    assert server.attempt("systemctl reload shoal-mds").returncode == 1
    eventually(lambda: "nonsense" in server.run("journalctl -u shoal-mds -p warning"), "the journal has the reason")
    config.write_text(text)


def server_is_reinstalled(operator: Machine, server: SystemdMachine, files: Files) -> None:
    """It had a metadata node, and its disk is good."""
    before = [row["id"] for row in operator.json("shoal target list")]
    server.reinstall()
    server.refuses(f"{operator.run('shoal cluster token create storage')} --disk /srv/disk1", "shoal cluster readmit d")
    operator.refuses("shoal cluster readmit b", "b is this machine")
    server.run(f"{operator.run('shoal cluster readmit d')} --disk /srv/disk1")
    wait_healthy(operator)
    assert [row["id"] for row in operator.json("shoal target list")] == before
    assert [row["is_voter"] for row in operator.json("shoal raft status")] == [True] * 3
    files.verify(operator)


def failing_dumps_are_reported(server: Machine) -> None:
    server.run("mkdir /srv/backup")
    server.run("""sed -i '/^\\[mds\\]/a backup_dir = "/srv/backup"' /etc/shoalfs/shoal.toml""")
    server.run("systemctl restart shoal-mds")
    said = "dumps to /srv/backup fail (Permission denied)"
    eventually(lambda: said in server.attempt("shoal status -o json").stdout, "status reports it")
    assert server.json("shoal status")["health"] == "degraded"
    doctor = server.attempt("shoal doctor")
    assert (doctor.returncode, said in doctor.stdout) == (1, True), doctor
    server.run("chown shoalfs: /srv/backup")
    wait_healthy(server)
    (dump,) = os.listdir(server.path("/srv/backup"))
    assert re.fullmatch(r"shoal-\w{8}-\d{8}T\d{6}Z-\d{20}\.jsonl", dump)


def client_profiles_its_mount(client: Machine) -> None:
    told = client.json("shoal profile /mnt/shoal --seconds 0.1")
    assert told["trouble"] == ""
    assert {row["name"] for row in told["disks"]} == {"the metadata leader", "b", "c", "d", "e"}


def cluster_is_upgraded(
    release: str, files: Files, operator: SystemdMachine, servers: tuple[SystemdMachine, ...], client: Machine
) -> None:
    """tests/chaos/test_upgrades.py does this under load, and goes back, too."""
    operator.run("shoal dump /srv/before-upgrade")
    for server in (*servers, operator):
        if server is operator:
            server.run("shoal umount /mnt/shoal")
        server.run("shoal cluster stop")
        server.install_release(release)
        server.run("shoal cluster start")
        operator.run("shoal status --wait")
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
    first.refuses("shoal cluster restore /srv/dump", "first run `shoal cluster stop --force` there")
    first.refuses("shoal cluster restore --rejoin", "of the running group")
    for machine in others:
        machine.run("shoal cluster stop --force")
    first.refuses("shoal status", "only 1 of its 3 nodes answer")
    first.run("shoal cluster stop --force")
    first.run("shoal cluster restore /srv/dump")
    for machine in others:
        machine.run("shoal cluster restore --rejoin")
        assert machine.run("ls /var/lib/shoalfs/mds/before-restore-*/store")
    assert len(first.json("shoal raft status")) == 3
    assert certificates(first) == before
    eventually(lambda: len(first.json("shoal status")["reasons"]) == 1, "only the deletion of chunks is suspended")
    first.run("shoal fsck")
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


def test_with_systemd_the_servers_are_units_of_their_own_user(make_machines):
    (laptop,) = make_machines("laptop")
    files = Files()
    laptop.run("shoal up /mnt/shoal --mkdir -d")
    files.write(laptop)
    laptop.run("mkdir -m 700 /srv/closed && mkdir /srv/closed/disk")
    laptop.refuses("shoal cluster init --grow --disk /srv/closed/disk", "chmod o+x /srv/closed")
    laptop.run("shoal cluster init --grow --cluster lab --disk /srv/disk1")
    assert laptop.run("systemctl is-enabled shoal-mds shoal-chunkserver").split() == ["enabled"] * 2
    files.verify(laptop)

    for command in ("cert renew", "stop", "start"):
        laptop.run(f"shoal cluster {command}")
    process = "/proc/$(systemctl show --value -p MainPID shoal-mds)"
    assert laptop.run(f"stat -c %U /etc/shoalfs/lab/* {process} | sort -u") == "shoalfs"
    files.write(laptop)
    laptop.run("mkdir /mnt/shoal/home /mnt/home && touch /mnt/shoal/home/here && mount -t shoal lab:/home /mnt/home")
    assert os.listdir(laptop.path("/mnt/home")) == ["here"]

    laptop.run("shoal config template shoal-tier.service >/etc/systemd/system/shoal-tier.service")
    laptop.run("sed -i s/shoal.toml/lab.toml/ /etc/systemd/system/shoal-tier.service")
    laptop.run("systemctl start shoal-tier && systemctl stop shoal-tier && rm /etc/systemd/system/shoal-tier.service")

    # A disk that is both configured and added is deleted once.
    laptop.run("install -d -m 700 -o shoalfs /srv/disk2/shoal")
    laptop.run("shoal target add laptop /srv/disk2/shoal")
    laptop.run("""sed -i 's|^targets = \\[|&{path = "/srv/disk2/shoal"}, |' /etc/shoalfs/lab.toml""")
    laptop.run("shoal cluster leave --purge --yes")
    eventually(laptop.is_idle, "nothing runs")
    assert laptop.run("find /etc/systemd /srv/disk2 -name 'shoal*'") == ""
    assert not [*laptop.path("/var/lib/shoalfs/data").iterdir(), *laptop.path("/srv/disk1").iterdir()]


def test_only_machine_is_reinstalled_and_restored(make_machines):
    (a,) = make_machines("a")
    files = Files()
    a.run("shoal cluster init --disk /srv/disk1 --replicas 1")
    a.run("shoal mount -d --mkdir shoal: /mnt/shoal")
    files.write(a)
    a.run("shoal dump /srv/dump")
    a.run("cp -r /etc/shoalfs /srv/etc")
    a.reinstall()
    a.run("cp -r /srv/etc /etc/shoalfs && head -c 500 /srv/dump >/srv/cut")
    a.refuses("shoal cluster start", "has no metadata")
    assert a.attempt("shoal cluster restore /srv/cut").returncode == 2
    a.run("shoal cluster restore /srv/dump")
    a.run("shoal mount -d --mkdir shoal: /mnt/shoal")
    files.verify(a)

    # By the steps for a set-up by hand.
    a.run("umount /mnt/shoal && systemctl stop shoal-mds && mv /var/lib/shoalfs/mds /var/lib/shoalfs/mds.old")
    a.run("shoal load /srv/dump --config /etc/shoalfs/shoal.toml")
    a.run("systemctl start shoal-mds")
    a.run("shoal gc release")

    # The servers' user lists a directory as a target that has files of root's.
    a.run("shoal cluster stop")
    a.run("mkdir -m 1777 /srv/common && touch /srv/common/of-root")
    a.path("/srv/forged").write_text('{"targets": [{"path": "/srv/common", "uuid": "00"}]}')
    a.run(f"{AS_SERVER} cp /srv/disk1/shoal/target.json /srv/common")
    a.run(f"{AS_SERVER} sh -c 'cat >/var/lib/shoalfs/added.targets' </srv/forged")
    a.attempt("shoal cluster leave --force --purge --yes")
    assert a.run("stat -c %U /srv/common /srv/common/of-root").split() == ["root"] * 2


def test_second_cluster_runs_beside_the_first_and_outlives_it(make_machines):
    a, b = make_machines("a", "b")
    files = Files()
    a.run("shoal cluster init --disk /srv/disk1")
    b.run(f"{a.run('shoal cluster token create storage')} --disk /srv/disk1")
    state, place = "--state /var/lib/shoalfs-kv", "--port 7500 --disk /srv/disk1/kv"
    for machine in (a, b):
        machine.run("mkdir /srv/disk1/kv")
    a.run(f"shoal cluster init --cluster kv {place} {state}")
    b.run(f"{a.run(f'shoal cluster token create storage {state}')} {place} {state}")
    b.run("shoal mount -d --mkdir kv: /mnt/kv")
    a.run("systemctl is-active shoal-mds shoal-mds-kv shoal-chunkserver shoal-chunkserver-kv")
    b.run("shoal mount -d --mkdir shoal: /mnt/shoal")
    files.write(b)
    b.run("cp /mnt/shoal/file-2 /mnt/kv/copy && sync /mnt/kv/copy")
    assert "shoal-chunkserver-kv.service" in b.run("systemctl show -p After 'shoal-mount-*.scope'")

    a.run("systemctl restart shoal-mds shoal-mds-kv shoal-chunkserver shoal-chunkserver-kv")
    files.verify(b)
    content = b.path("/mnt/shoal/file-2").read_bytes()
    for machine in (b, a):
        machine.run("shoal cluster leave --force --purge --yes")
    for command in ("cluster stop", "cluster start", "mount -d --mkdir kv: /mnt/kv"):
        a.run(f"shoal {command} --state /var/lib/shoalfs-kv")
    assert os.listdir(a.path("/mnt/kv")) == ["copy"]
    assert a.path("/mnt/kv/copy").read_bytes() == content
    a.run("shoal cluster leave --force --state /var/lib/shoalfs-kv")
    assert a.run("find /etc/systemd -name 'shoal*'") == ""
