"""Narrowed machines as their users and operators meet them: commands, mounts and the Python client, on real daemons."""

import errno
import fcntl
import json
import os
import random
import re
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePath

import pytest
import trio

from harness.cluster import COMMAND_S, require_fuse, shoal
from harness.daemons.certified import Certified
from harness.posix import libc
from harness.users import NOBODY, run_as
from harness.waits import wait_until
from shoalfs.base.errors import PosixError
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages import acl
from shoalfs.mds.messages.insight import GET_CONTENTION, GetContention

LARGE = random.Random(20).randbytes(700_000)


@pytest.fixture(scope="module")
def site():
    require_fuse()
    with Certified() as site:
        site.whole = site.mount("admin")
        yield site
        site.umount(site.whole)
        site.run("fsck")


@pytest.fixture
def top(site, request):
    """A directory of the test's own with `team` and `other` in it, each with a small and a large file."""
    top = site.whole / re.sub(r"\W", "-", request.node.name)
    for name in ("team", "other"):
        (top / name / "sub").mkdir(parents=True)
        (top / name / "small").write_text(name)
        (top / name / "sub/large").write_bytes(LARGE)
    return top


def inside(top, name="team"):
    return f"/{top.name}/{name}"


def code(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return error.errno
    return 0


def refusal(site, *arguments, machine="admin"):
    done = site.attempt("client", *arguments, machine=machine)
    assert done.returncode in (1, 2), done
    assert done.stderr.count("\n") == 1, done.stderr
    return done.stderr


def listed(site, name):
    clients = json.loads(site.run("client", "list", "--json"))["clients"]
    return next((client["grants"] for client in clients if client["name"] == name), None)


@pytest.mark.in_ci("")
@pytest.mark.parametrize("options", ["", ",replication=chain"])
def test_narrowed_mount_works_as_any_other(site, top, options):
    name = site.machine()
    site.allow(name, inside(top))
    point = site.mount(name, f"subdir={inside(top)}{options}")
    assert (point / "sub/large").read_bytes() == LARGE
    shutil.copytree(top / "other", point / "copy")
    for number in range(60):
        (point / f"copy/{number}").write_bytes(LARGE[: number * 3_000])
    with open(point / "sub/large", "r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(b"changed")
        file.flush()
        os.fsync(file.fileno())
    (point / "copy").rename(point / "sub/moved")
    os.link(point / "small", point / "sub/second")
    os.setxattr(point / "small", "user.a", b"b")
    (point / "link").symlink_to("small")
    subprocess.run(["cp", point / "sub/large", point / "clone"], check=True)
    assert os.statvfs(point).f_blocks
    subprocess.run(["diff", "-r", point, top / "team"], check=True)
    assert (top / "team/clone").read_bytes() == b"changed" + LARGE[7:]
    assert (top / "team/sub/moved/59").read_bytes() == LARGE[:177_000]
    shutil.rmtree(point / "sub")
    site.umount(point)
    assert sorted(os.listdir(top / "team")) == ["clone", "link", "small"]


def test_profile_of_a_narrowed_mount_names_only_its_own_contended_files(site, top):
    name = site.machine()
    site.allow(name, inside(top))
    point, second = site.mount(name, f"subdir={inside(top)}"), site.mount("admin")
    turns = [point / "small", top / "team/small", top / "other/small", second / top.name / "other/small"]
    job = 'for n in $(seq 20); do for file; do echo $n >> "$file"; done; done'
    done = shoal("profile", point, "--json", "--", "sh", "-c", job, "sh", *turns)
    contended = [row["path"] for row in json.loads(done.stdout)["files"] if row["contended"]]
    assert (str(point / "small") in contended, "other/" in done.stdout) == (True, False)
    site.umount(point)
    site.umount(second)


def test_snapshot_is_read_within_the_grant_only(site, top):
    name = site.machine()
    site.allow(name, inside(top))
    site.run("snapshot", "create", top, "granted")
    (top / "team/sub/large").unlink()
    point = site.mount(name)
    old = point / top.name / "team/.snapshots/granted"
    assert (old / "sub/large").read_bytes() == LARGE
    assert code((old / "small").write_text, "x") == errno.EROFS
    for above in (f"{top.name}/.snapshots/granted", ".snapshots/.all/granted"):
        assert code((point / above / "other/small").read_text) == errno.EACCES
    done = site.attempt("snapshot", "restore", point / top.name / "team/sub/large", "granted", machine=name)
    assert (top / "team/sub/large").read_bytes() == LARGE, done.stderr
    assert site.attempt("snapshot", "remove", "granted", machine=name).returncode
    site.umount(point)
    site.run("snapshot", "remove", "granted")


@pytest.mark.release
def test_data_sets_follow_the_grants_of_their_directories(site, top):
    writer, reader, own, other = site.machine(), site.machine(), inside(top, "team/set"), inside(top, "other/set")
    site.allow(writer, inside(top))
    site.allow(reader, inside(top), "--read-only")
    source = f"shoal://{inside(top)[1:]}"
    site.run("dataset", "create", f"{other}:v1", source)
    for tag in ("v1", "v2"):
        (top / "team/small").write_text(tag)
        done = site.attempt("dataset", "create", f"{own}:{tag}", source, machine=writer)
        assert done.returncode == 0, done.stderr
    for words in (["verify", f"{other}:v1"], ["remove", f"{own}:v2"], ["create", f"{own}:v3", source]):
        done = site.attempt("dataset", *words, machine=reader)
        assert (done.returncode, done.stderr.count("\n")) == (1, 1)
        assert f"grant of {reader}" in done.stderr
    assert "all 2 files are intact" in site.attempt("dataset", "verify", f"{own}:v2", machine=reader).stderr


def test_mount_of_the_root_shows_only_the_ways_to_its_grants(site, top):
    name = site.machine()
    site.allow(name, inside(top))
    site.allow(name, inside(top, "team/sub"), "--read-only")
    point = site.mount(name)
    own = point / top.name
    assert (os.listdir(point), os.listdir(own)) == ([top.name], ["team"])
    assert code(os.stat, own / "other") == code(os.stat, own / "missing") == errno.EACCES
    assert code(os.mkdir, own / "new") == code(os.chmod, own, 0o777) == errno.EACCES
    assert code(os.rename, own / "team", own / "renamed") == errno.EACCES
    (own / "team/new").write_bytes(LARGE)
    assert (own / "team/sub/large").read_bytes() == LARGE
    assert code((own / "team/sub/large").write_bytes, b"x") == errno.EROFS
    assert code((own / "team/sub/new").write_bytes, b"x") == code(os.unlink, own / "team/sub/large") == errno.EROFS
    assert code(os.link, own / "team/sub/large", own / "team/writable") == errno.EROFS
    site.umount(point)
    assert (top / "team/sub/large").read_bytes() == LARGE
    done = shoal("mount", point, *site.mount_arguments(name, f"subdir={inside(top, 'other')}"))
    assert done.returncode
    assert f"no grant of {name} covers it" in done.stderr


def test_python_client_of_a_narrowed_machine(site, top):
    name = site.machine()
    site.run("pool", "create", "coded", "--erasure", "2+1")
    (top / "team/coded").mkdir()
    os.setxattr(top / "team/coded", "trusted.shoal.pool", b"coded")
    (top / "team/coded/old").write_bytes(LARGE)
    site.allow(name, inside(top))
    files = {f"{number}": LARGE[: 1 + number * 5_000] for number in range(40)}
    with site.connect(name, inside(top)) as client:
        assert client.read("coded/old") == client.read("/../sub/large") == LARGE
        client.write("coded/new", LARGE, durable=True)
        client.write_many(files.items())
    with site.connect(name) as client:
        assert client.read_many([f"{inside(top)}/{file}" for file in files]) == list(files.values())
        own, foreign = client.read_many([f"{inside(top)}/coded/new", f"{inside(top, 'other')}/small"])
        assert own == LARGE
        assert foreign.errno == code(client.read, f"{inside(top)}/../other/small") == errno.EACCES


def test_job_that_keeps_its_rights_loses_nothing_when_its_grant_changes(site, top):
    name = site.machine()
    point, stop = site.mount(name, f"subdir={inside(top)}"), threading.Event()
    done = dict.fromkeys(("written", "appended", "created"), 0)

    def work(kind):
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND * (kind == "appended")
        with open(os.open(point / kind, flags), "wb", buffering=0) as file:
            while not stop.wait(0.002):
                file.write(b"%9d\n" % done[kind])
                if kind == "created":
                    (point / f"new-{done[kind]}").write_bytes(b"new")
                done[kind] += 1
            os.fsync(file.fileno())

    def go_on():
        before = dict(done)
        wait_until(lambda: any(job.done() for job in jobs) or all(done[k] > before[k] + 30 for k in done), "progress")

    with ThreadPoolExecutor() as pool:
        jobs = [pool.submit(work, kind) for kind in done]
        try:
            for options in ((), ("--uids", "0-999")):
                go_on()
                assert site.allow(name, inside(top), *options)["sessions_ended"] == 1
            go_on()
        finally:
            stop.set()
        assert [job.result() for job in jobs] == [None] * 3
    for kind, count in done.items():
        assert (top / "team" / kind).read_bytes() == b"".join(b"%9d\n" % number for number in range(count))
    assert [path.read_bytes() for path in (top / "team").glob("new-*")] == [b"new"] * done["created"]


def test_revoke_lets_a_mount_commit_and_says_what_it_loses(site, top):
    name = site.machine()
    site.allow(name, inside(top))
    point = site.mount(name, f"subdir={inside(top)}")
    log, removed = (os.open(point / file, os.O_RDWR | os.O_CREAT) for file in ("log", "removed"))
    os.unlink(point / "removed")
    assert "has removed files open" in refusal(site, "allow", name, "--path", inside(top), "--read-only")
    os.write(log, b"last line")
    done = site.attempt("client", "revoke", name)
    assert (done.returncode, "has removed files open" in done.stderr) == (0, True), done
    assert (top / "team/log").read_bytes() == b"last line"
    code(os.close, log), code(os.close, removed)


def test_grant_is_changed_and_withdrawn_under_a_mount_that_goes_on(site, top):
    name = site.machine()
    point = site.mount(name, f"subdir={inside(top)}")
    with open(point / "sub/large", "rb", buffering=0) as opened:
        assert opened.read(10) == LARGE[:10]
        assert site.allow(name, inside(top))["sessions_ended"] == 1, "it was not narrowed before"
        assert os.pread(opened.fileno(), 100, 650_000) == LARGE[650_000:650_100]
    site.allow(name, inside(top, "other"))
    beside = site.mount(name, f"subdir={inside(top, 'other')}")
    assert site.allow(name, inside(top))["sessions_ended"] == 0, "nothing has changed"

    with open(point / "small", "r+b") as locked, open(beside / "unsynced", "wb", buffering=0) as unsynced:
        fcntl.flock(locked, fcntl.LOCK_EX)
        unsynced.write(LARGE)
        said = refusal(site, "allow", name, "--path", inside(top), "--read-only")
        assert re.search("nothing was changed, because .* file locks: .* --force", said), said
        (point / "goes on").write_text("x")
        assert site.allow(name, inside(top), "--read-only", "--force")["sessions_ended"] == 1
        with open(top / "team/small") as outside:
            fcntl.flock(outside, fcntl.LOCK_EX)
        assert code((point / "new").write_text, "x") == errno.EROFS
        assert (point / "sub/large").read_bytes() == LARGE
        with open(point / "sub/large", "rb", buffering=0) as opened:
            site.run("client", "revoke", name, "--path", inside(top))
            wait_until(lambda: code(os.pread, opened.fileno(), 10, 0) != 0, "the kernel has dropped the file's pages")
        assert code((point / "small").read_text) == code(os.listdir, point) == errno.EACCES
        os.fsync(unsynced.fileno())
        code(locked.close)
    assert (top / "other/unsynced").read_bytes() == LARGE

    site.allow(name, inside(top))
    (point / "new").write_bytes(LARGE)
    assert (point / "sub/large").read_bytes() == (top / "team/new").read_bytes() == LARGE
    site.umount(point)
    site.umount(beside)


def test_squashed_root_is_nobody(site, top):
    name = site.machine()
    (top / "team/small").chmod(0o600)
    os.chown(top / "team/small", 1000, 1000)
    (top / "team/sub").chmod(0o777)
    site.allow(name, inside(top), "--squash", "root")
    point = site.mount(name, f"subdir={inside(top)}")
    assert run_as((point / "small").read_text, 1000, 1000) == "team"
    assert code((point / "small").read_text) == code((point / "new").write_text, "x") == errno.EACCES
    assert code(os.chown, point / "small", 0, 0) == code(os.chmod, point / "small", 0o777) == errno.EPERM
    for number in range(20):
        (point / f"sub/{number}").write_bytes(LARGE[: number * 10_000])
    site.umount(point)
    assert {os.stat(top / f"team/sub/{number}")[4:6] for number in range(20)} == {(NOBODY, NOBODY)}
    assert (top / "team/sub/19").read_bytes() == LARGE[:190_000]


def test_squashed_root_gains_nothing_from_a_cached_file(site, top):
    name, small = site.machine(), top / "team/small"
    os.chown(small, 1000, 1000)
    site.allow(name, inside(top), "--squash", "root")
    point = site.mount(name, f"subdir={inside(top)}")
    for changed in (small, point / "small"):
        small.chmod(0o644)
        assert [(point / "small").read_text() for _ in range(2)] == ["team", "team"]
        assert code(os.open, point / "small", os.O_WRONLY) == code(os.truncate, point / "small", 0) == errno.EACCES
        if changed == small:
            small.chmod(0o600)
        else:
            run_as(lambda: (point / "small").chmod(0o600), 1000, 1000)
        assert code((point / "small").read_text) == errno.EACCES
    site.umount(point)


def test_mapped_users_are_stored_as_others_and_shown_as_themselves(site, top):
    name = site.machine()
    os.chown(top / "team", 501_000, 501_000)
    os.chown(top / "team/small", 1000, 1000)  # another person than the machine's 1000
    (top / "team/small").chmod(0o600)
    site.allow(name, inside(top), "--uids", "1000-1999:501000")
    point = site.mount(name, f"subdir={inside(top)}")

    def with_user(uid):
        tags = (
            (acl.Tag.USER_OBJ, 6),
            (acl.Tag.USER, 4, uid),
            (acl.Tag.GROUP_OBJ, 0),
            (acl.Tag.MASK, 4),
            (acl.Tag.OTHER, 0),
        )
        return acl.encode(tuple(acl.AclEntry(*entry) for entry in tags))

    def work():
        (point / "own").mkdir()
        (point / "own/file").write_bytes(LARGE)
        os.chown(point / "own/file", -1, 1500)
        os.setxattr(point / "own/file", "system.posix_acl_access", with_user(1001))
        return [
            code(os.setxattr, point / "own", "system.posix_acl_access", with_user(7)),
            code((point / "small").read_text),
        ]

    assert run_as(work, 1000, 1000, [1500]) == [errno.EINVAL, errno.EACCES]
    assert (os.stat(point / "own/file")[4:6], os.stat(top / "team/own/file")[4:6]) == ((1000, 1500), (501_000, 501_500))
    assert {entry.name: entry.stat().st_uid for entry in os.scandir(point)} == {
        "own": 1000,
        "small": NOBODY,
        "sub": NOBODY,
    }
    assert os.getxattr(point / "own/file", "system.posix_acl_access") == with_user(1001)
    assert os.getxattr(top / "team/own/file", "system.posix_acl_access") == with_user(501_001)
    assert run_as(lambda: (point / "own/file").read_bytes() == LARGE, 1001, 1001)
    assert run_as(lambda: code((point / "own/file").read_bytes), 1002, 1002) == errno.EACCES
    site.umount(point)


def test_names_do_not_cross_the_border_of_a_granted_directory(site, top):
    name = site.machine()
    os.link(top / "team/small", top / "team/sub/inner")
    os.link(top / "other/small", top / "team/shared")
    assert "team/shared has a hard link outside" in refusal(site, "allow", name, "--path", inside(top))
    assert listed(site, name) is None
    (top / "team/shared").rename(top / "shared")  # the refusal has changed nothing
    before = os.stat(top / "team/small")
    site.allow(name, inside(top))
    assert os.stat(top / "team/small").st_ctime_ns == before.st_ctime_ns
    for number in range(30):  # so many that the mount renames by itself
        (top / f"team/{number}").touch()
        (top / f"other/{number}").touch()
        (top / f"team/{number}").rename(top / f"team/sub/{number}")
        assert code(os.rename, top / f"other/{number}", top / f"team/{number}") == errno.EXDEV
    assert (
        code(os.link, top / "team/small", top / "out") == code(os.link, top / "shared", top / "team/in") == errno.EXDEV
    )
    subprocess.run(["mv", top / "other/sub", top / "team/came"], check=True)
    (top / "team").rename(top / "renamed")
    with site.connect(name, inside(top, "renamed")) as client:
        assert (client.read("came/large"), client.read("sub/inner")) == (LARGE, b"team")


@pytest.mark.parametrize("moved", ["way", "way/team"])
@pytest.mark.parametrize("call", ["stat", "stat_many", "scandir"])
def test_renamed_way_to_a_grant_is_seen_at_once(site, top, moved, call):
    """The other mount renames by itself, and commits that later."""
    name = site.machine()
    (top / "way/team").mkdir(parents=True)
    site.allow(name, inside(top, "way/team"))
    old, new = top / moved, (top / moved).with_name("renamed")
    with site.connect(name) as client:

        def is_seen(path):
            path = PurePath("/", path.relative_to(site.whole))
            if call == "scandir":
                return path.name in [entry.name for entry in client.scandir(path.parent)]
            if call == "stat_many":
                return not isinstance(client.stat_many([path])[0], OSError)
            return not code(client.stat, path)

        for _ in range(3):
            for _ in range(15):
                old.rename(new)
                new.rename(old)
            old.rename(new)
            assert not is_seen(old)
            new.rename(old)
            assert is_seen(old)


def test_mapped_ids_open_a_file_by_the_mode_that_another_mount_has_just_set(site, top):
    name = site.machine()
    site.allow(name, inside(top), "--squash", "root")
    with site.connect(name, inside(top)) as client:
        for number in range(6):
            path, is_readable = top / f"team/{number}", number % 2
            path.write_bytes(LARGE[:100])
            path.chmod(0o600 if is_readable else 0o644)
            with open(path) as file:
                os.fsync(file.fileno())
            path.chmod(0o644 if is_readable else 0o600)
            assert code(client.read, path.name) == (0 if is_readable else errno.EACCES)


def test_mapped_ids_get_no_write_lease_that_a_chmod_of_another_mount_forbids(site, top):
    """Bytes that were accepted under it could not be committed."""

    def write_and_chmod(path):
        with open(path, "wb", buffering=0) as file:
            path.chmod(0o666)
            file.write(b"new")
            os.fsync(file.fileno())
        path.chmod(0o644)
        return path.stat().st_ino

    async def lease_after_chmod(path):
        async with site.session(name) as session:
            ino = write_and_chmod(path)
            with pytest.raises(PosixError) as refused:
                await session.read(m.LEASE_WRITE, m.LeaseWrite(session.session, ino))
            assert refused.value.errno == errno.EACCES

    name = site.machine()
    site.allow(name, inside(top), "--squash", "root")
    for number in range(4):
        trio.run(lease_after_chmod, top / f"team/{number}")


def test_handle_of_a_new_file_opens_within_a_grant_only(site, top):
    name = site.machine()
    site.allow(name, inside(top))
    point = site.mount(name, f"subdir={inside(top)}")
    for number in range(5):
        (top / f"team/{number}").write_text("new")
        with open(libc.open_by_handle(point, libc.handle_of(top / f"team/{number}"), os.O_RDONLY)) as file:
            assert file.read() == "new"
        (top / f"other/{number}").write_text("new")
        foreign = libc.handle_of(top / f"other/{number}")
        assert code(libc.open_by_handle, point, foreign, os.O_RDONLY) in (errno.EACCES, errno.ESTALE)
    site.umount(point)


def test_restricted_lookups_recall_no_writer_above_the_grant(site, top):
    async def recalls():
        async with site.network("admin", m.ADMIN) as network:
            reply = await LeaderFinder(network, [site.node], 30_000).call(GET_CONTENTION, asked)
        return sum(one.recalls for one in reply.body.items)

    name, second, asked = site.machine(), site.mount("admin"), GetContention((top.stat().st_ino,), 600_000)
    site.allow(name, inside(top))
    team = os.open(second / top.name / "team", os.O_RDONLY)
    os.mkdir("first", dir_fd=team)
    with site.connect(name) as client:
        before = trio.run(recalls)
        for number in range(40):
            os.mkdir(f"{number}", dir_fd=team)
            (top / f"{number}").touch()
            assert code(client.stat, inside(top, f"{number}")) == errno.EACCES
        assert trio.run(recalls) - before < 10, "the first calls of the two mounts recall each other"
    os.close(team)
    site.umount(second)


@pytest.mark.release
def test_commands_list_what_holds_and_refuse_bad_input(site, top):
    name, path = site.machine(), inside(top)
    site.allow(name, f"{path}//", "--read-only", "--squash", "root", "--uids", "5-9:100", "--gids", "7")
    grant = {"path": path, "inode": os.stat(top / "team").st_ino, "read_only": True, "squash": "root"}
    grant |= {"uids": [{"first": 5, "last": 9, "to": 100}], "gids": [{"first": 7, "last": 7, "to": 7}]}
    for arguments, why in [
        (("allow", name, "--path", f"{path}/missing"), "No such file"),
        (("allow", name, "--path", f"{path}/small"), "Not a directory"),
        (("allow", name, "--path", f"{path}/.."), "no `..`"),
        (("allow", name, "--path", path, "--uids", "9-5:1"), "expected ids"),
        (("allow", name, "--path", path, "--uids", "1-5:4294967294"), "beyond"),
        (("allow", name, "--path", path, "--uids", "1-5:10", "--uids", "6-9:14"), "overlap"),
        (("allow", "x" * 65, "--path", path), "expected 1 to 64"),
        (("allow", "disk1", "--path", path), "more than the role client"),
        (("revoke", name, "--path", "/else"), "has no grant for /else"),
    ]:
        assert why in refusal(site, *arguments)
    assert "not for admin" in refusal(site, "allow", name, "--path", "/", machine=name)
    assert listed(site, name) == [grant]
    assert [name, path, "read", "root", "5-9:100", "7-7:7"] in map(str.split, site.run("client", "list").splitlines())
    shutil.rmtree(top / "team")
    site.run("client", "revoke", name, "--path", path)
    assert listed(site, name) == []
    with pytest.raises(PermissionError), site.connect(name) as client:
        client.read(f"{inside(top, 'other')}/small")
    site.run("client", "revoke", name, "--forget")
    with site.connect(name) as client:
        assert client.read(f"{inside(top, 'other')}/sub/large") == LARGE


def test_cluster_moves_over_by_enforce(site, top):
    kept, forgotten, plain = site.machine(), site.machine(), site.machine_without_role()
    site.allow(kept, "/")
    assert f"{plain} name no role" in refusal(site, "enforce", machine=plain)
    try:
        with site.connect(forgotten, inside(top)) as client, site.connect(kept, inside(top)) as other:
            assert client.read("small") == b"team"
            site.run("client", "enforce")
            wait_until(lambda: code(client.read, "small") == errno.EACCES, "it has dropped its cache")
            assert other.read("sub/large") == (top / "team/sub/large").read_bytes() == LARGE
        wait_until(lambda: "names no role" in site.attempt("session", "list", machine=plain).stderr, "it is refused")
    finally:
        site.run("client", "enforce", "--off")
    with site.connect(forgotten, inside(top)) as client:
        assert client.read("sub/large") == LARGE


def test_narrowed_session_goes_on_over_restarts_of_the_servers(site, top):
    name = site.machine()
    site.allow(name, inside(top))
    with site.connect(name) as client, client.open(f"{inside(top)}/held", "wb") as held:
        held.write(LARGE)
        held.flush()
        site.restart("mds")
        site.restart("disk1")
        site.wait_up()
        client.sync(held)
        assert client.read(f"{inside(top)}/sub/large") == LARGE
        assert code(client.read, f"{inside(top, 'other')}/small") == errno.EACCES
    assert (top / "team/held").read_bytes() == LARGE
    # A disk that is starting still counts as up, and misses what is written meanwhile.
    wait_until(lambda: site.attempt("fsck").returncode == 0, "every chunk has its copies", COMMAND_S)


def test_narrowed_machine_syncs_in_and_out_and_publishes(site, top, tmp_path):
    name, url = site.machine(), f"shoal:/{inside(top)}"
    site.allow(name, inside(top))
    for arguments in (("sync", url, tmp_path), ("sync", tmp_path, f"{url}/new"), ("publish", f"{url}/new", f"{url}/1")):
        done = site.attempt(*arguments, machine=name)
        assert done.returncode == 0, done.stderr
    assert (top / "team/latest/sub/large").read_bytes() == LARGE


@pytest.mark.release
def test_read_under_a_read_only_grant_counts_in_a_cache(site, top):
    (top / "team/kv").mkdir()
    site.run("scratch", "set", top / "team/kv", "--evict-above", "1GiB")
    (top / "team/kv/block").write_bytes(LARGE)
    for file in ("kv/block", "small"):
        os.utime(top / "team" / file, (1, 1))
    name = site.machine()
    site.allow(name, inside(top), "--read-only")
    point = site.mount(name, f"subdir={inside(top)}")
    assert ((point / "small").read_text(), (point / "kv/block").read_bytes()) == ("team", LARGE)

    def atime_ns(file):
        with site.connect("admin") as client:
            return client.stat(f"{inside(top)}/{file}").atime_ns

    wait_until(lambda: atime_ns("kv/block") > 10**9, "the leader knows of the read")
    site.umount(point)
    assert atime_ns("small") == 10**9
