"""Every command of `shoal`, in a cluster with the filesystems `main` and `kv`: it acts on the one that the user means,
names it, and leaves the other alone. A new command fails here until it has a place in one of the tables."""

import contextlib
import json
import re
import shlex
from collections.abc import Iterator

import pytest
import typer.main

from chaos.test_filesystems import errno_of
from chaos.test_joined_users import AS_USER, install_for_all
from harness.cluster import require_fuse
from harness.machine.hosts import Hosts, require_hosts
from harness.machine.machines import Machine, boot, eventually
from shoalfs.__main__ import app
from shoalfs.process import advice

pytestmark = pytest.mark.long

TOP = "/mnt/shoal"
NAMES = ("main", "kv")

FOR_ONE = {
    # {p} is a directory, and {n} a name. Both are in each filesystem, but only the meant one has {p}/own.
    "info {p}/own": "inode",
    "du {p}/own": "own",
    "change-log on": "",
    "change-log status": "",
    "changes {p}/own": "",
    "change-log off": "",
    "sync /srv/source {p}/synced": "1 files copied",
    "clone {p}/own {p}/staged": "1 files copied",
    "publish {p}/staged {p}/step-1": "published",
    "snapshot create {p} {n}": "",
    "snapshot list": "{n}",
    "snapshot list {p}": "{n}",
    "snapshot versions {p}/own/file": "{n}",
    "trash retention 2d": "2 days",
    "rm {p}/both {p}/own/file {p}/synced": "3 files",
    "snapshot diff {p} {n}": "own/file",
    "trash list {p}": "own/file",
    "trash restore {p}/both": "restored",
    "trash purge {p}/synced": "purged",
    "snapshot restore {p}/own/file {n}": "",
    "snapshot remove {n}": "",
    "snapshot limits": "",
    "mirror list": "",
    "snapshot schedule set {p} --daily 2 --prefix {n}": "",
    "snapshot schedule list": "{n}",
    "snapshot schedule remove {n}-daily": "",
    "dataset create {n}:v1 /srv/source": "1 files",
    "dataset list": "{n}",
    "dataset show {n}:v1": "{n}",
    "dataset tag {n}:v1 v2": "",
    "dataset diff {n}:v1 {n}:v2": "",
    "dataset verify {n}:v1": "",
    "dataset seal {n}": "",
    "dataset export {n}:v1 /srv/{n}": "",
    "dataset remove {n}:v2": "",
    "client allow {n} --path /{n}/own": "",
    "client list": "{n}",
    "client allow {n} --path /{n}/empty": "",
    "client revoke {n} --path /{n}/own": "",
    "pool create {n} --replicas 1": "",
    "pool set {n} --cost low": "",
    "pool list": "{n}",
    "tier policy set {p} --to {n} --after 30d": "",
    "tier policy list {p}": "{n}",
    "tier policy test {p}": "",
    "tier pause {p}": "",
    "tier resume {p}": "",
    "tier run {p} --once": "",
    "tier policy remove {p}": "",
    "tier move {p}/own/file {n} --dry-run": "",
    "tier find {p}/own --pool default": "",
    "tier where {p}/own": "",
    "pin {p}/own/file": "",
    "unpin {p}/own/file": "",
    "warmup {p}/own": "",
    "pool remove {n}": "",
    "quota set {p} --files 777": "777",
    "quota get {p}": "777",
    "quota list": "777",
    "quota remove {p}": "",
    "scratch set {p}/empty": "",
    "scratch get {p}/empty": "scratch",
    "scratch unset {p}/empty": "",
    "limit set slurm:77 --changes 555": "",
    "limit list": "555",
    "limit remove slurm:77": "",
    "s3 key create --user root --dir {p}/own": "",
    "s3 key list --dir {p}/own": "root",
    "backup untrack {p}": "",
    "gc brake 7": "7 %",
    "gc status": "7 %",
    "gc now": "",
    "gc release": "resumed",
    "fsck repair": "clean",
    "scrub status": "",
    "rebalance status": "",
    "node counters a": "",
    "session list": "{mount}",
    "raft status": "{port}",
    "top -n 1 --interval 0.2": "",
    "dump -": "{id}",
}
"""Lines that succeed in this order, with a part of their output."""

FAILING = (
    "session evict 99999",
    "mds leave 9",
    "mds transfer-leader 9",
    "s3 key revoke NONE --dir {p}/own",
    "s3 bucket allow-anonymous-read none on --dir {p}/own",
    "s3 serve {p}/missing --listen 127.0.0.1:0",
    "dataset mount none:v1 /srv/disk1/none",
    "dataset mirror none --from none",
    "mirror take-over {p}/own",
    "mirror forget {p}/own",
    "debug bundle /srv/none/bundle",
    "backup run {p}/missing",
    "backup restore {m}/own",
)
"""These would need more, or would not end. They fail after they have named their filesystem."""

FOR_ALL = {
    "status": "2 filesystems",
    "fsck": "kv: fsck: clean",
    "scrub start": "kv: scrub started",
    "dump /srv/all": "kv: /srv/all@kv",
    "cluster upgrade status -o json": "of kv",
    "cluster upgrade finish": "",
    "cluster cleartext": "",
    "client enforce --off": "",
    "rebalance pause": "",
    "rebalance start": "",
    "target list": ":7410",
    "target set 1 --media ssd": "",
    "target resume 1": "",
    "node list": "",
    "node resume a": "",
}

ELSEWHERE = {
    "gc hold": "below",
    **dict.fromkeys(("target replace", "cluster restore"), "test_filesystem_repairs.py"),
    **dict.fromkeys(("target add", "target remove", "node remove"), "test_filesystems.py"),
    **dict.fromkeys(("cluster start", "cluster stop", "ui"), "test_filesystems.py"),
    **dict.fromkeys(("target drain", "node drain"), "they find their targets as `resume` does"),
    **dict.fromkeys(("cache run", "csi serve", "csi mounter", "csi add-nodes"), "services, which have no directory"),
}


def commands(group=None, above: str = "") -> Iterator[tuple[str, bool]]:
    """Each command, and whether it takes --filesystem."""
    for name, command in (group or typer.main.get_command(app)).commands.items():
        takes = any("--filesystem" in parameter.opts for parameter in command.params)
        if takes or not hasattr(command, "commands"):
            yield f"{above}{name}", takes
        if hasattr(command, "commands"):
            yield from commands(command, f"{above}{name} ")


def test_tables_have_each_command_and_advice_only_adds_an_option_that_exists():
    known = dict(commands())

    def command_of(line: str) -> str:
        return max((name for name in known if f"{line} ".startswith(f"{name} ")), key=len)

    for_one = set(map(command_of, (*FOR_ONE, *FAILING)))
    assert for_one | set(map(command_of, FOR_ALL)) | ELSEWHERE.keys() == {name for name in known if known[name]}
    qualified = {name for name in known if "--filesystem" in advice.qualified(f"`shoal {name}`", "kv")}
    assert all(known[name] for name in qualified)
    assert for_one - qualified == {"sync", "debug bundle"}, "a copy has two places, and a bundle changes nothing"


@pytest.fixture(scope="module")
def a():
    require_hosts()
    require_fuse()
    with contextlib.closing(Hosts(1, disk_mib=512)) as hosts, contextlib.ExitStack() as stack:
        (machine,) = boot(hosts, "a")
        stack.callback(lambda: print(machine.logs()))
        machine.run("shoal cluster init --disk /srv/disk1 --replicas 1")
        machine.run("shoal trash retention 1d")
        machine.run("shoal filesystem create kv --on a --share 25")
        assert machine.json("shoal trash retention --filesystem kv") == {"retention_ms": 86_400_000}
        machine.run(f"shoal mount -d --wait 120 -o all shoal: {TOP}")
        eventually(lambda: all(errno_of(machine, f"{TOP}/{one}") == 0 for one in NAMES), "both are mounted")
        machine.run("mkdir /srv/source && echo data >/srv/source/file")
        install_for_all(machine)
        yield machine


def prepare(a: Machine, name: str, meant: str) -> None:
    for one in NAMES:
        a.run(f"mkdir -p {TOP}/{one}/{name}/empty && echo {one} >{TOP}/{one}/{name}/both")
    a.run(f"cd {TOP}/{meant}/{name} && mkdir own && echo own >own/file && sync own/file both {TOP}/*/{name}/both")


def state(a: Machine, name: str) -> list[object]:
    """All that the commands could change in a filesystem."""
    lists = ("snapshot list", "trash list", "trash retention", "quota list", "limit list")
    found = [a.json(f"shoal {words} --filesystem {name}") for words in (*lists, "change-log status")]
    # A machine that is restricted in `main` gets a record without grants in the others, too.
    found.append([row for row in a.json(f"shoal client list --filesystem {name}")["clients"] if row["grants"]])
    found.append([row["name"] for row in a.json(f"shoal pool list --filesystem {name}")])
    found.append(a.json(f"shoal gc status --filesystem {name}")["brake_percent"])
    return [*found, a.run(f"find {TOP}/{name} -printf '%p %i\\n' | sort")]


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "meant", "cwd", "path", "option"),
    [
        ("here", "kv", f"{TOP}/kv", "here", ""),
        ("option", "kv", f"{TOP}/main", "shoal://option", " --filesystem kv"),
        pytest.param("first", "main", f"{TOP}/kv", "shoal://first", " --filesystem main", marks=pytest.mark.release),
        pytest.param("plain", "main", "/srv", "shoal://plain", "", marks=pytest.mark.release),
    ],
)
def test_each_command_acts_on_the_filesystem_that_is_meant_and_names_it(a, name, meant, cwd, path, option):
    prepare(a, name, meant)
    (other,) = set(NAMES) - {meant}
    before, own = state(a, other), a.json(f"shoal status --filesystem {meant}")
    words = {"p": path, "n": name, "m": f"{TOP}/{meant}/{name}", "mount": f"{TOP}/{meant}", "id": own["cluster_id"]}
    words["port"] = own["leader_address"]
    wrong = []
    for line, expected in (*FOR_ONE.items(), *dict.fromkeys(FAILING).items()):
        done = a.attempt(f"cd {cwd} && shoal {line.format(**words)}{option}")
        said = done.stdout + done.stderr
        advised = re.findall(r"--filesystem (main|kv)`", said)
        is_right = re.match(rf"filesystem {meant}\b", done.stderr) and other not in advised and "Traceback" not in said
        if not is_right or bool(done.returncode) != (expected is None) or (expected or "").format(**words) not in said:
            wrong.append(f"{line}: {done.returncode}: {said[-400:]}")
    assert not wrong, "\n".join(wrong)
    assert state(a, other) == before


@pytest.mark.release
def test_each_command_refuses_a_path_in_another_filesystem_than_the_option(a):
    prepare(a, "conflict", "main")
    before = [state(a, name) for name in NAMES]
    for line in ("status {p}", *(line for line in (*FOR_ONE, *FAILING) if "{p}" in line or "{m}" in line)):
        typed = line.format(p="conflict", m="conflict", n="conflict").replace("/staged", "/empty", "publish" in line)
        a.refuses(f"cd {TOP}/main && shoal {typed} --filesystem kv", "in the filesystem main, but the options name kv")
    a.refuses(f"cd {TOP}/main && shoal rm conflict --mds tcp:{a.host.address}:7420", "the options name kv")
    a.refuses(f"cd {TOP}/kv && shoal rm shoal://conflict", "add --filesystem kv or --filesystem main")
    a.refuses("cd /srv && shoal sync source shoal/kv:/results", "write shoal://results with --filesystem kv")
    a.refuses("shoal fsck --filesystem kv repair --apply", "put them behind it")
    assert [state(a, name) for name in NAMES] == before


@pytest.mark.release
def test_path_counts_before_the_working_directory_and_copies_may_cross(a):
    prepare(a, "cross", "main")
    assert "filesystem main\n" in a.attempt(f"cd {TOP}/kv && shoal quota set {TOP}/main/cross --files 9999").stderr
    a.run(f"cd {TOP}/main && shoal sync cross/own shoal://cross/copy --filesystem kv")
    assert a.path(f"{TOP}/kv/cross/copy/file").read_text() == "own\n"
    a.run(f"ln -s {TOP}/kv/cross/copy {TOP}/main/cross/link")
    assert "filesystem kv\n" in a.attempt(f"shoal quota get {TOP}/main/cross/link").stderr
    assert "filesystem main\n" in a.attempt(f"shoal rm {TOP}/main/cross/link").stderr


@pytest.mark.release
@pytest.mark.parametrize("line", FOR_ALL)
def test_command_for_all_is_not_narrowed_by_the_working_directory(a, line):
    done = a.attempt(f"cd {TOP}/kv && shoal {line}")
    assert done.returncode == 0 or line == "status", done
    assert FOR_ALL[line] in done.stdout + done.stderr
    assert not done.stderr.startswith("filesystem ")


@pytest.mark.release
def test_dump_and_check_have_each_filesystem(a):
    a.run("shoal dump /srv/each")
    rows = a.json("shoal status")["filesystems"]
    for row, path in zip(rows, ("/srv/each", "/srv/each@kv"), strict=True):
        assert row["cluster_id"] in a.run(f"head -1 {path}")
    assert "lacks the filesystems kv" in a.attempt("shoal dump -").stderr
    assert [(row["name"], row["clean"]) for row in a.json("shoal fsck")["filesystems"]] == [
        ("main", True),
        ("kv", True),
    ]


@pytest.mark.release
def test_hold_covers_all_and_its_release_spares_another_hold(a):
    def held() -> list[bool]:
        return [a.json(f"shoal gc status --filesystem {name}")["held"] for name in NAMES]

    a.run(f"cd {TOP}/kv && shoal gc hold")
    assert held() == [True, True]
    a.run("shoal gc release")
    assert held() == [False, False]
    a.run("shoal gc hold --filesystem kv --reason restored")
    a.run("shoal gc hold")
    a.run("shoal gc release")
    assert held() == [False, True]
    a.run("shoal gc hold")
    advised = re.search("`(shoal gc release.*)`", a.attempt(f"cd {TOP}/kv && shoal gc status").stdout)[1]
    a.run(advised)
    assert held() == [True, False]
    a.run("shoal gc release")


@pytest.mark.release
def test_ordinary_user_gets_main_unless_another_is_named(a):
    a.run("shoal mount -d --mkdir --wait 120 shoal/kv: /mnt/apart")
    for name in NAMES:
        a.run(f"install -d -o 1000 {TOP}/{name}/user")
        a.run(f"cd {TOP}/{name}/user && {AS_USER} sh -c 'echo {name} | tee name >in-{name}'")
        a.run(f"cd {TOP}/{name}/user && sync name in-{name} && {AS_USER} rm in-{name}")
    program = """
import fsspec, json, shoalfs
found = [shoalfs.connect(one).read("/user/name") for one in (None, "shoal/main", "shoal/kv")]
print(json.dumps([one.decode().strip() for one in (*found, fsspec.open("shoal://user/name").open().read())]))
"""
    assert json.loads(a.run(f"cd {TOP}/kv && {AS_USER} python -c {shlex.quote(program)}")) == [
        "main",
        "main",
        "kv",
        "main",
    ]
    for cwd, option, meant in (("/", "", "main"), ("/mnt/apart", "", "kv"), (f"{TOP}/main", "--filesystem kv", "kv")):
        listed = a.run(f"cd {cwd} && {AS_USER} shoal trash list {option}")
        assert re.findall(r"in-(\w+)", listed) == [meant]
    assert "options name kv" in a.attempt(f"cd {TOP}/main && {AS_USER} shoal rm user/name --filesystem kv").stderr
    a.run(f"cd {TOP}/main && {AS_USER} shoal rm shoal://user/name --filesystem kv")
    assert [a.path(f"{TOP}/{name}/user/name").exists() for name in NAMES] == [True, False]

    a.run(f"shoal umount {TOP}/main")
    assert a.attempt(f"{AS_USER} python -c 'import shoalfs; shoalfs.connect().stat(\"/user\")'").returncode, "never kv"
    a.run(f"shoal mount -d --wait 120 shoal: {TOP}/main")
