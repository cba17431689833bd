"""A cluster with several filesystems, on machines without systemd. One with three nodes for each, and with systemd, is
in tests/system/test_systemd_filesystems.py."""

import contextlib
import errno
import json
import os
import shlex
import shutil

import pytest

from harness.cluster import require_fuse
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import KEYS, Machine, boot, eventually, wait_healthy

pytestmark = pytest.mark.long

MIB = 1 << 20
DISK_MIB = 400


@pytest.fixture(scope="module")
def machines():
    """The server ``a`` has `main` and `kv`. The client ``train`` has mounted all, before `kv` was there. ``guest`` was
    restricted by then. /srv/before is a dump from that time."""
    require_hosts()
    require_fuse()
    with contextlib.closing(Hosts(3, disk_mib=512)) as hosts, contextlib.ExitStack() as stack:
        a, train, guest = found = boot(hosts, "a", "train", "guest")
        stack.callback(lambda: print(*(machine.logs() for machine in found), sep="\n"))
        a.run(f"mount -t tmpfs -o size={DISK_MIB}m disk /srv/disk1")
        a.run("shoal cluster init --disk /srv/disk1 --replicas 1")
        a.run("shoal client allow guest --path / --read-only")
        guest.run(a.run("shoal cluster token create client --name guest"))
        train.run(a.run("shoal cluster token create client"))
        train.run("echo 'shoal: /mnt/shoal shoal all,_netdev,nofail 0 0' >>/etc/fstab && mount -a && mount -a")
        assert os.listdir(train.path("/mnt/shoal")) == ["main"]
        assert "filesystems" not in a.json("shoal status")
        assert not any(one.path(f"{KEYS}/filesystems").exists() for one in found), "a cluster with one has no table"
        a.run("shoal dump /srv/before")
        a.run("shoal filesystem create kv --on a --share 25")
        eventually(lambda: errno_of(train, "/mnt/shoal/kv") == 0, "the new filesystem appears")
        yield found


def errno_of(machine: Machine, directory: str) -> int:
    try:
        os.listdir(machine.path(directory))
    except OSError as error:
        return error.errno
    return 0


def store(machine: Machine, path: str, data: bytes) -> None:
    with open(machine.path(path), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def python(machine: Machine, program: str) -> str:
    return machine.run(f"python -c {shlex.quote(program)}")


def health(machine: Machine) -> dict[str, str]:
    return {row["name"]: row["health"] for row in machine.json("shoal status")["filesystems"]}


def test_filesystems_are_apart_and_each_can_be_named(machines):
    a, train, _ = machines
    data = {name: name.encode() * 100_000 for name in ("main", "kv")}
    for name, content in data.items():
        store(train, f"/mnt/shoal/{name}/same", content)
    with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
        os.rename(train.path("/mnt/shoal/main/same"), train.path("/mnt/shoal/kv/moved"))
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        os.mkdir(train.path("/mnt/shoal/stray"))

    a.run("shoal mount -d --mkdir shoal: /mnt/first")
    assert a.path("/mnt/first/same").read_bytes() == data["main"]
    a.run("shoal umount /mnt/first")
    targets = ["shoal", "shoal/main", "shoal/kv", "/mnt/shoal/kv"]
    program = f"import shoalfs\nfor one in {targets}:\n with shoalfs.connect(one) as fs: print(len(fs.read('/same')))"
    assert python(train, program).split() == ["400000", "400000", "200000", "200000"]

    # A path in a mount decides, also against the cluster's configuration.
    train.run(f"shoal rm --config {KEYS}.toml /mnt/shoal/kv/same")
    assert [train.path(f"/mnt/shoal/{name}/same").exists() for name in data] == [True, False]
    a.run("shoal s3 key create --user root --filesystem kv")
    assert [len(a.json(f"shoal s3 key list --filesystem {name}")) for name in data] == [0, 1]


@pytest.mark.release
def test_gateway_serves_the_filesystem_that_is_named(machines):
    a, train, _ = machines
    key = a.json("shoal s3 key create --user root --filesystem kv")
    program = f"""
import subprocess, boto3
command = "shoal s3 serve --filesystem kv --listen 127.0.0.1:0".split()
with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
    try:
        url = next(word for line in server.stderr for word in line.split() if word.startswith("http://127.0.0.1:"))
        keys = dict(aws_access_key_id={key["access_key_id"]!r}, aws_secret_access_key={key["secret_access_key"]!r})
        s3 = boto3.client("s3", endpoint_url=url, region_name="us-east-1", **keys)
        s3.create_bucket(Bucket="bucket")
        s3.put_object(Bucket="bucket", Key="object", Body=b"o" * {MIB})
    finally:
        server.terminate()
"""
    python(a, program)
    assert train.path("/mnt/shoal/kv/bucket/object").read_bytes() == b"o" * MIB
    assert not train.path("/mnt/shoal/main/bucket").exists()


def test_purge_of_all_is_for_the_filesystem_of_the_working_directory(machines):
    a, train, _ = machines
    a.run("shoal mount -d --mkdir shoal/kv: /mnt/kv")
    try:
        a.run("shoal trash retention 1d")
        assert a.json("shoal trash retention --filesystem kv")["retention_ms"], "it never had one of its own"
        for name in ("main", "kv"):
            store(train, f"/mnt/shoal/{name}/purged", b"p")
            train.run(f"cd /mnt/shoal/{name} && rm purged && sync .")
        a.run("cd /mnt/kv && shoal trash purge --all")
        assert [len(a.json(f"shoal trash list --filesystem {name}")) for name in ("main", "kv")] == [1, 0]
    finally:
        for name in ("main", "kv"):
            a.run(f"shoal trash retention 0 --yes --filesystem {name}")
        a.run("shoal umount /mnt/kv")


def test_disk_stays_listed_while_another_filesystem_uses_it(machines):
    a = machines[0]
    for line in ("target remove 1 --filesystem main", f"node remove a --mds tcp:{a.host.address}:7400"):
        a.refuses(f"shoal {line}", "the filesystem kv uses that disk, too")


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("restic"), reason="needs restic")
def test_backups_of_one_path_in_two_filesystems_stay_apart(machines):
    a = machines[0]
    env = f"RESTIC_REPOSITORY=/srv/repository RESTIC_PASSWORD=secret SHOAL_CONFIG={KEYS}.toml"
    a.run(f"shoal mount -d -o all shoal: /mnt/shoal && {env} restic init")
    try:
        for name in ("main", "kv"):
            a.run(f"cd /mnt/shoal/{name} && mkdir saved back other && echo {name} >saved/file")
        a.run(f"{env} shoal backup run /saved")
        a.run(f"{env} shoal backup run /saved --filesystem kv")
        a.run(f"{env} shoal backup restore /mnt/shoal/main/back --of /saved")
        assert a.run("cat /mnt/shoal/main/back/file") == "main"
        a.run(f"{env} shoal backup run /mnt/shoal/kv/saved")
        a.run(f"{env} shoal backup restore /mnt/shoal/kv/back --of shoal://saved")
        a.run(f"{env} shoal backup restore /mnt/shoal/kv/other --of main:/saved")
        assert a.run("cat /mnt/shoal/kv/back/file /mnt/shoal/kv/other/file").split() == ["kv", "main"]
    finally:
        a.run("shoal umount /mnt/shoal")


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("restic"), reason="needs restic")
def test_backup_of_the_root_covers_each_filesystem_also_if_one_is_down(machines):
    a = machines[0]
    env = f"RESTIC_REPOSITORY=/srv/whole RESTIC_PASSWORD=secret SHOAL_CONFIG={KEYS}.toml"

    def stored() -> int:
        return len(json.loads(a.run(f"{env} restic snapshots --json")))

    a.run(f"{env} restic init && {env} shoal backup run / --filesystem main")
    assert stored() == 1
    a.run(f"{env} shoal backup run /")
    assert stored() == 3
    a.run("shoal cluster stop --force --filesystem main")
    try:
        done = a.attempt(f"{env} shoal backup run /")
        assert (done.returncode, "kv:/ is backed up" in done.stderr, stored()) == (1, True, 4), done
    finally:
        a.run("shoal cluster start && shoal status --wait")
    a.run("shoal backup untrack /")


def test_commands_refuse_mistakes(machines):
    a, train, _ = machines
    for line, why in (
        ("filesystem create main --on a --share 5", "it is the cluster's first"),
        ("filesystem create kv --on a --share 5", "kv exists"),
        ("filesystem create ../x --on a --share 5", "lowercase letters"),
        ("filesystem create x --on nobody --share 5", "no such machine"),
        ("filesystem create x --on train --share 5", "it has joined as client"),
        ("filesystem create x --on a --share 75", "has only 75 %"),
        ("filesystem create x --on a --share 1T", "expected a percentage"),
        ("filesystem create x --on a --share 5 --port 7420", "is in use"),
        ("filesystem remove kv", "add --yes"),
        ("filesystem remove main --yes", "ends with the cluster"),
        ("status --filesystem other", "not one of main, kv"),
        ("mount -d -o all shoal/kv: /mnt/shoal", "name only a cluster"),
    ):
        a.refuses(f"shoal {line}", why)
    train.refuses("shoal filesystem create x --on a --share 5", "this is for operators")
    assert [row["name"] for row in train.json("shoal filesystem list")] == ["main", "kv"]


@pytest.mark.release
def test_filesystem_that_is_not_mounted_is_an_error_and_never_empty(machines):
    a, train, _ = machines
    store(train, "/mnt/shoal/kv/kept", b"1")
    train.run("shoal umount /mnt/shoal/kv")
    assert errno_of(train, "/mnt/shoal/kv") == errno.EHOSTDOWN
    train.run("umount /mnt/shoal/kv")
    eventually(lambda: errno_of(train, "/mnt/shoal/kv") == errno.EHOSTDOWN, "the placeholder is back")

    train.run("umount /mnt/shoal")
    assert train.run("grep -c /mnt/shoal /proc/mounts; true") == "0"
    a.run("shoal cluster stop --filesystem kv")
    assert (
        "/mnt/shoal/kv is not mounted yet" in train.attempt("shoal mount -d --wait 4 -o all shoal: /mnt/shoal").stderr
    )
    assert sorted(os.listdir(train.path("/mnt/shoal"))) == ["kv", "main"]
    assert (errno_of(train, "/mnt/shoal/main"), errno_of(train, "/mnt/shoal/kv")) == (0, errno.EHOSTDOWN)
    with pytest.raises(OSError, match=os.strerror(errno.EHOSTDOWN)):
        train.path("/mnt/shoal/kv/kept").stat()
    train.run("mkdir -p /srv/copy/kv && touch /srv/copy/kv/kept")
    for below in ("", "/kv"):
        assert train.attempt(f"shoal sync --delete /mnt/shoal{below} /srv/copy{below}").returncode
        assert train.path("/srv/copy/kv/kept").exists()
    assert health(a) == {"main": "healthy", "kv": "broken"}
    a.run("shoal cluster start")
    eventually(lambda: errno_of(train, "/mnt/shoal/kv") == 0, "it is mounted once it answers")
    assert train.path("/mnt/shoal/kv/kept").read_bytes() == b"1"


@pytest.mark.release
def test_restricted_client_gains_nothing_and_revocations_outlast_the_first(machines):
    a, train, guest = machines
    mount = "shoal mount -d --wait 30 shoal/kv: /mnt/shoal"
    assert "guest is restricted in the filesystem main" in guest.attempt(mount).stderr
    train.path("/mnt/shoal/kv/guests").mkdir()
    a.run("shoal client allow guest --path /guests --filesystem kv")
    guest.run(mount.replace("kv:", "kv:/guests"))
    store(guest, "/mnt/shoal/own", b"g" * MIB)
    guest.run("shoal umount /mnt/shoal")

    # Later restrictions: one while guest uses kv, and one that kv is not told of.
    def trust() -> None:
        for name in ("kv", "main"):
            a.run(f"shoal client revoke guest --forget --filesystem {name}")
        eventually(lambda: guest.attempt(mount).returncode == 0, "guest is trusted")

    trust()
    guest.path("/mnt/shoal/last").write_bytes(b"l" * MIB)
    a.run("shoal client revoke guest")
    assert errno_of(guest, "/mnt/shoal") == errno.EACCES
    assert train.path("/mnt/shoal/kv/last").read_bytes() == b"l" * MIB
    guest.run("shoal umount /mnt/shoal")
    trust()
    guest.run("shoal umount /mnt/shoal")
    a.run("shoal cluster stop --filesystem kv")
    a.run("shoal client revoke guest")
    eventually(lambda: "guest" in json.loads(a.path(f"{KEYS}/filesystems").read_text())[4], "the machine has heard it")
    a.run("shoal cluster start")
    assert "guest is restricted in the filesystem main" in guest.attempt(mount).stderr

    a.run("shoal cluster cert revoke guest")
    eventually(lambda: "was revoked" in guest.attempt(mount).stderr, "kv refuses guest")
    a.run("shoal cluster stop --force")
    a.run("shoal cluster start --filesystem kv")
    assert "was revoked" in guest.attempt(mount).stderr
    store(train, "/mnt/shoal/kv/without-main", b"k" * MIB)
    assert health(a) == {"main": "broken", "kv": "healthy"}
    a.run("shoal cluster start")
    wait_healthy(a)


@pytest.mark.release
def test_name_with_grants_in_another_filesystem_needs_a_token_of_its_own(machines):
    a, _, guest = machines
    guest.run("shoal cluster leave --force")
    a.run("shoal client allow lab --path / --read-only --filesystem kv")
    guest.refuses(a.run("shoal cluster token create client") + " --name lab", "the name lab has grants")
    guest.run(a.run("shoal cluster token create client --name lab"))


def fill(machine: Machine, directory: str) -> int:
    """Write until ENOSPC. Returns how many MiB fitted."""
    machine.path(directory).mkdir()
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        for number in range(DISK_MIB // 4):
            store(machine, f"{directory}/{number}", os.urandom(4 * MIB))
    return 4 * number


@pytest.mark.release
def test_no_filesystem_fills_the_disks_for_another_also_not_by_its_trash(machines):
    a, train, _ = machines
    a.run(f"mount -o remount,size={2 * DISK_MIB}m /srv/disk1 && fallocate -l {DISK_MIB}M /srv/disk1/of-another-program")
    for name in ("main", "kv"):
        a.run(f"shoal trash retention 7d --filesystem {name}")
    store(train, "/mnt/shoal/main/removed", os.urandom(8 * MIB))
    train.path("/mnt/shoal/main/removed").unlink()
    for number in range(DISK_MIB // 3 // 4):  # more than its share goes through its trash
        store(train, f"/mnt/shoal/kv/{number}", os.urandom(4 * MIB))
        train.path(f"/mnt/shoal/kv/{number}").unlink()
    assert int(a.run("du -sm /srv/disk1/shoal/filesystems").split()[0]) <= DISK_MIB // 4
    assert "removed" in a.run("shoal trash list"), "the other's trash stays"

    assert DISK_MIB * 0.45 < fill(train, "/mnt/shoal/main/full") <= DISK_MIB * 0.75
    a.refuses("shoal filesystem set kv --share 50", "would keep only 50 %")
    assert DISK_MIB * 0.12 < fill(train, "/mnt/shoal/kv/full") <= DISK_MIB * 0.25
    rows = a.json("shoal status")["filesystems"]
    assert DISK_MIB * 0.6 < sum(row["share_bytes"] for row in rows) / MIB <= DISK_MIB, "shared space counts once"
    for name in ("main", "kv"):
        a.run(f"shoal trash retention 0 --yes --filesystem {name}")
        train.run(f"rm -r /mnt/shoal/{name}/full")
        a.run(f"shoal gc now --filesystem {name}")
    wait_healthy(a)


@pytest.mark.release
def test_old_dump_of_the_first_neither_removes_nor_founds_another(machines):
    a, train, _ = machines
    store(train, "/mnt/shoal/kv/older", b"o" * MIB)
    train.run("shoal umount /mnt/shoal")
    a.run("shoal cluster restore /srv/before")
    a.run("shoal gc release")
    train.path(f"{KEYS}/filesystems").unlink()
    eventually(lambda: len(train.json("shoal filesystem list")) == 2, "the roster has the record again")
    train.run("mount -a")
    assert train.path("/mnt/shoal/kv/older").read_bytes() == b"o" * MIB

    a.run("shoal dump /srv/kv --filesystem kv")
    a.run("shoal cluster stop --filesystem kv")
    a.run("rm -r /var/lib/shoalfs/mds/filesystems/kv.1")
    assert "has no metadata" in a.attempt("shoal cluster start").stderr
    a.run("shoal cluster restore /srv/kv --filesystem kv")
    a.run("shoal gc release --filesystem kv")
    assert python(train, "import shoalfs; print(len(shoalfs.connect('shoal/kv').read('/older')))") == str(MIB)
    train.run("shoal umount /mnt/shoal && mount -a")


@pytest.mark.release
def test_page_has_each_filesystem_and_the_health_of_all(machines):
    program = """
import json, subprocess, time, urllib.request
with subprocess.Popen(["shoal", "ui"], stdout=subprocess.PIPE, text=True) as server:
    try:
        page = server.stdout.readline().split()[-1]
        for _ in range(200):
            words = urllib.request.urlopen(page + "api/state").headers["Filesystems"]
            if words and "connecting" not in words:
                break
            time.sleep(0.2)
        states = [json.load(urllib.request.urlopen(f"{page}{below}api/state")) for below in ("", "fs/kv/")]
        print(json.dumps([words, *(state["cluster"]["cluster_id"] for state in states)]))
    finally:
        server.terminate()
"""
    a = machines[0]
    wait_healthy(a)
    words, *ids = json.loads(python(a, program))
    assert [one.partition("=")[0] for one in words.split(",")] == ["main", "kv"]
    assert ids == [row["cluster_id"] for row in a.json("shoal status")["filesystems"]]


@pytest.mark.release
def test_machine_moves_to_another_address_with_all_its_nodes(machines):
    a, train, _ = machines
    old, new = a.host.address, a.host.address.rpartition(".")[0] + ".99"
    a.run(f"ip address add {new}/24 dev eth0")
    for host in (new, old):
        a.run(f"shoal cluster address {host}")
        rows = a.json("shoal status --wait --timeout 1min")["filesystems"]
        assert [row["leader_address"] for row in rows] == [f"tcp:{host}:7400", f"tcp:{host}:7420"]
    store(train, "/mnt/shoal/kv/moved", b"m" * MIB)


@pytest.mark.release
def test_removed_filesystem_leaves_nothing_and_its_name_can_be_used_again(machines):
    a, train, _ = machines
    store(train, "/mnt/shoal/kv/last", b"l" * MIB)
    a.run("mkdir -m 700 /srv/own /var/lib/shoalfs/mds/filesystems/kv.1.left-20270101T000000Z")
    a.run("shoal target add a /srv/own --filesystem kv")
    a.run("shoal filesystem remove kv --yes")
    eventually(lambda: os.listdir(train.path("/mnt/shoal")) == ["main"], "it is unmounted")
    eventually(lambda: not a.run("find /srv/disk1 /var/lib/shoalfs -name '*kv.1*'"), "its data is deleted")
    assert a.run("ls -A /srv/own") == ""
    a.run("shoal filesystem create kv --on a --share 25")
    eventually(lambda: errno_of(train, "/mnt/shoal/kv") == 0, "the new one appears")
    assert os.listdir(train.path("/mnt/shoal/kv")) == []

    a.run("shoal target add a /srv/own --filesystem kv")
    train.run("shoal cluster leave")
    a.run("shoal cluster leave --force --purge --yes")
    eventually(a.is_idle, "nothing runs on the machine that has left")
    assert a.run("find /srv/disk1 /var/lib/shoalfs -name '*kv.2*'") == ""
    assert not a.path("/srv/own").exists()
