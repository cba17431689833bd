"""A user who is not root, on a machine where root runs the cluster and has mounted it."""

import contextlib
import errno
import json
import multiprocessing
import os
import pickle  # noqa: TID251 - the client is sent to other processes in this way
import re
import signal
import stat
import subprocess
import tempfile
from unittest.mock import Mock

import pytest
import trio

import shoalfs
from harness.users import run_as
from harness.waits import sync, wait_until
from shoalfs.__main__ import main
from shoalfs.base.errors import PeerUnreachable
from shoalfs.base.limits import MIB
from shoalfs.cli.commands import status as status_command
from shoalfs.client.mounted.client import MountClient
from shoalfs.host import mountinfo
from shoalfs.host.connection import ClusterChoice
from shoalfs.host.mount_attributes import COMMIT

USER, TEAM = 41_000, 42_000
EVERY_MOUNT = mountinfo.mounts

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.fixture(autouse=True)
def only_this_cluster(cluster, monkeypatch):
    """Other tests' clusters are mounted on this machine, too."""
    every = mountinfo.mounts
    monkeypatch.setattr(
        mountinfo, "mounts", lambda: [one for one in every() if not one.is_shoal or str(cluster.root) in one.source]
    )
    for name in ("SHOAL_CONFIG", "SHOAL_STATE", "SHOAL_MOUNT", "XDG_STATE_HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(cluster.root))
    monkeypatch.setenv("SHOAL_CONFIG_DIR", str(cluster.root / "none"))


@pytest.fixture
def home(mnt):
    (mnt / "home").mkdir()
    os.chown(mnt / "home", USER, USER)
    return mnt / "home"


def as_user(function, groups=()):
    return run_as(function, USER, USER, groups)


def connect_as_user(target):
    """A client that works through the mount, in this process."""
    os.seteuid(USER)
    try:
        return shoalfs.connect(target)
    finally:
        os.seteuid(0)


def outcome(call, *arguments, **options):
    try:
        return repr(call(*arguments, **options))
    except OSError as error:
        return f"{errno.errorcode[error.errno]} {error.filename}"


def exercise(root):
    """What every method of the client gives, also where it fails."""
    with shoalfs.connect(root) as c:
        large = bytes(range(256)) * 5_000

        def appended():
            with c.open("/d/f", "a") as file:
                file.write("more")
                c.sync(file)
            with c.open("/d/f") as file:
                return file.read()

        def times():
            status = c.stat("/d/f")
            return status.atime_ns, status.mtime_ns, oct(status.mode), status.size_bytes, status.nlink

        calls = [
            *[(c.makedirs, "/d/e/"), (c.makedirs, "/"), (c.mkdir, "/d"), (c.mkdir, "/x/y"), (c.mkdir, "/new/")],
            *[(c.write, "/d/f", b"hello"), (c.write, "/d", b""), (c.read, "/d"), (c.read, "/d/f", 1, -1), (appended,)],
            *[(c.read, "/none"), (c.read, "/d/f/"), (c.read, "/" + "n" * 5_000), (c.exists, "/d/f/x")],
            *[(c.symlink, "/d/f", "/d/e/abs"), (c.read, "/d/e/abs"), (c.readlink, "/d/e/abs"), (c.readlink, "/d/f")],
            *[(c.symlink, "/etc/passwd", "/out"), (c.read, "/out"), (c.read, "/../../d/f"), (c.unlink, "/d/f/")],
            *[(c.link, "/d/f", "/hard"), (c.link, "/d/f", "/hard"), (c.link, "/out", "/out2"), (c.readlink, "/out2")],
            *[(c.write, "/large", large), (c.copy_file, "/large", "/copy"), (lambda: c.read("/copy") == large,)],
            *[(c.truncate, "/copy", 3), (c.read, "/copy"), (c.rename, "/copy", "/moved"), (c.rename, "/copy", "/z")],
            *[(lambda: c.rename("/moved", "/large", replace=False),), (c.rmdir, "/d"), (c.rmdir, "/new")],
            *[(c.chmod, "/d/f", 0o640), (lambda: c.utime("/d/f", atime_ns=5, mtime_ns=7),)],
            *[(lambda: c.utime("/d/f", mtime_ns=10**18),), (c.chown, "/d/f"), (times,)],
            *[(c.set_xattr, "/d/f", "user.a", b"1"), (c.get_xattr, "/d/f", "user.a"), (c.list_xattrs, "/d/f")],
            *[(c.remove_xattr, "/d/f", "user.a"), (c.get_xattr, "/d/f", "user.a"), (c.scandir, "/d/f")],
            (
                lambda: [
                    type(one) for one in c.write_many([(f"/d/{n}", b"%d" % n) for n in range(70)] + [("/x/y", b"")])
                ],
            ),
            (
                lambda: [
                    one if isinstance(one, bytes) else one.filename for one in c.read_many(["/d/7", "/no", "/hard"])
                ],
            ),
            (lambda: [getattr(one, "size_bytes", None) for one in c.stat_many(["/d/17", "/no", "/d/e/abs"])],),
            *[(c.read_ranges, [("/large", 256, 259)]), (c.prefetch, ["/d/1", "/no", "/large"]), (c.read_many, [])],
            (lambda: sorted((at, sorted(one.name for one in entries)) for at, entries in c.walk("/")),),
            *[(lambda: c.statfs().capacity_bytes > 0,), (c.remove_tree, "/d"), (c.exists, "/d")],
        ]
        return [outcome(*call) for call in calls]


def test_client_through_a_mount_answers_as_the_direct_one(mnt, home):
    (mnt / "direct").mkdir()
    direct = exercise(mnt / "direct")
    assert as_user(lambda: exercise(home)) == direct
    assert (home / "large").stat().st_uid == USER


def test_user_has_exactly_the_rights_of_the_mount(cluster, mnt, home):
    for name, mode in (("secret", 0o600), ("team", 0o640)):
        (mnt / name).write_bytes(b"1")
        os.chown(mnt / name, 0, TEAM)
        (mnt / name).chmod(mode)
    os.mkfifo(mnt / "fifo")

    def attempts():
        os.umask(0o027)
        with shoalfs.connect() as client:
            top = f"/{mnt.name}"
            client.write(f"{top}/home/own", b"")
            calls = [(client.read, f"{top}/{name}") for name in ("secret", "team", "fifo")]
            calls += [(client.write, f"{top}/new", b""), (client.chown, f"{top}/home/own", 0)]
            return [outcome(*call).split()[0] for call in calls]

    assert as_user(attempts) == ["EACCES", "EACCES", "ENXIO", "EACCES", "EPERM"]
    assert as_user(attempts, [TEAM]) == ["EACCES", "b'1'", "ENXIO", "EACCES", "EPERM"]
    assert stat.S_IMODE((home / "own").stat().st_mode) == 0o640


def test_paths_of_the_cluster_stay_in_a_read_only_mount_of_a_directory(cluster, mnt, home, monkeypatch):
    (home / "a").write_bytes(b"inside")
    (mnt / "beside").write_bytes(b"outside")
    (home / "up").symlink_to("../beside")
    top = f"/{mnt.name}/home"
    point = cluster.mount("part", f"ro,subdir={top}")
    seen = mountinfo.mounts
    monkeypatch.setattr(mountinfo, "mounts", lambda: [one for one in seen() if one.point != str(cluster.point)])

    def attempts():
        with shoalfs.connect() as client, shoalfs.connect(root=top) as rooted:
            calls = [(client.read, f"{top}/a"), (rooted.read, "/a"), (client.write, f"{top}/a", b"")]
            calls += [(client.read, f"/{mnt.name}/beside"), (client.read, f"{top}/up"), (client.scandir, "/")]
            return [outcome(*call).split()[0] for call in calls]

    try:
        assert as_user(attempts) == ["b'inside'", "b'inside'", "EROFS", "EACCES", "EACCES", "EACCES"]
        client = connect_as_user(point)
    finally:
        cluster.umount("part")  # the client does not make it busy
    with client:
        for call in (client.scandir, lambda: client.stat_many(["/a"])):
            with pytest.raises(ConnectionError, match="no longer mounted"):
                call()


def test_no_mount_is_guessed(cluster, mnt, monkeypatch):
    (ours,) = [one for one in mountinfo.mounts() if one.point == str(cluster.point)]

    def connected(mounts, **options):
        monkeypatch.setattr(mountinfo, "mounts", lambda: mounts)

        def attempt():
            try:
                return shoalfs.connect(**options).exists(f"/{mnt.name}")
            except ConnectionError as error:
                return str(error)

        return as_user(attempt)

    def other(owner):
        return mountinfo.Mount("0:0", "/", str(cluster.root), "fuse.shoalfs", "shoalfs:unix:/x", (f"user_id={owner}",))

    assert "several clusters are mounted here" in connected([other(0), ours])
    assert connected([other(USER + 1), ours]) is True, "another user's mount may only pretend"
    assert "name a mount" in connected([ours], state=str(cluster.root / "mistyped"))
    assert "name a mount" in connected([])
    monkeypatch.setenv("SHOAL_MOUNT", ours.point)
    assert connected([other(0), ours]) is True


def test_close_and_write_return_the_error_of_the_commit(home, monkeypatch):
    """That the attribute waits for the commit: tests/unit/fs/vfs/test_derived_attributes.py."""

    def refuse(descriptor, name):
        assert name == COMMIT
        raise OSError(errno.ENOSPC, "")

    with connect_as_user(home) as client, monkeypatch.context() as patch:
        patch.setattr(os, "getxattr", refuse)
        assert outcome(client.write, "/a", b"1") == "ENOSPC /a"
        assert outcome(client.open("/b", "wb").close) == "ENOSPC /b"
        assert client.write_many([("/c", b"1")])[0].errno == errno.ENOSPC


def _read_in_child(client):
    return client.read("/a").decode()


def test_client_and_fsspec_work_after_fork_and_pickle(mnt, home):
    fsspec = pytest.importorskip("fsspec")

    def use(target):
        client = shoalfs.connect(target)
        client.write("/a", b"1")
        with multiprocessing.get_context("fork").Pool(1) as pool:
            found = [pool.apply(_read_in_child, (client,))]
        found.append(_read_in_child(pickle.loads(pickle.dumps(client))))
        client.close()
        return found

    def with_fsspec():
        with fsspec.open(f"shoal://{mnt.name}/home/new/b", "wb") as file:
            file.write(b"2")
        return fsspec.filesystem("shoal").glob(f"/{mnt.name}/home/*/*")

    fsspec.get_filesystem_class("shoal")
    assert use(mnt) == ["1", "1"]  # as root first: the user may be unable to read modules that are imported late
    assert as_user(lambda: use(home)) == ["1", "1"]
    assert as_user(with_fsspec) == [f"/{mnt.name}/home/new/b"]


def test_async_files_stream_link_and_lock(home):
    async def use():
        async with shoalfs.connect_async(home) as client:
            assert isinstance(client, MountClient)
            async with await client.open_unnamed("/") as file:
                await file.write_at(0, bytes(5 * MIB))
                await file.link("/named")
                async with file.locked(0, 9):
                    with trio.move_on_after(0.1):
                        async with file.locked(9, 20):
                            raise AssertionError("two tasks hold one byte")
                    async with file.locked(10):
                        pass
                async with file.locked():
                    sizes = [len(piece) async for piece in file.stream(1, 1 << 30)]
            with pytest.raises(OSError, match="works through a mount"):
                client.as_user(0, 0)
            return sizes

    assert as_user(lambda: trio.run(use)) == [4 * MIB, MIB - 1]
    assert (home / "named").stat().st_size == 5 * MIB


def command(*arguments):
    with tempfile.TemporaryFile("w+") as printed:
        with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
            code = main([*map(str, arguments), "-o", "json"])
        printed.seek(0)
        return json.load(printed) if code == 0 else printed.read()


def test_status_shows_a_user_their_own_quotas_and_limits(cluster, mnt, home):
    def operate(*arguments):
        cluster.run(*arguments, "--state", cluster.state)

    (home / "run").mkdir()
    quotas = (("--group", TEAM), ("--group", TEAM + 1), (home,))
    limits = (f"all:{USER}", "all:bin")
    for quota in quotas:
        operate("quota", "set", *quota, "--files", 1)
    for name in limits:
        operate("limit", "set", name, "--changes", 500)
    try:
        (shown,) = as_user(lambda: command("status", home / "run"), [TEAM])["mounts"]
        assert "all:bin " in cluster.run("limit", "list", "--state", cluster.state)
    finally:
        for quota in quotas:
            operate("quota", "remove", *quota)
        for name in limits:
            operate("limit", "remove", name)
    assert (shown["state"], shown["problems"]) == ("well", [])
    states = [(one["name"], one["state"]) for one in shown["quotas"]]
    assert states == [(str(USER), "unlimited"), (str(TEAM), "ok"), (str(home), "full")]
    assert [(one["name"], one["changes_per_s"]) for one in shown["limits"]] == [(f"all:{USER}", 500)]
    assert {one["state"] for one in as_user(lambda: command("status"))["mounts"]} == {"well"}


def test_status_tells_a_user_what_protects_a_directory(cluster, mnt, home):
    def protection(path):
        (shown,) = as_user(lambda: command("status", path))["mounts"]
        return [one["by"] for one in shown["protection"]]

    (home / "tmp").mkdir()
    (home / "file").touch()
    (link := cluster.root / "link-to-home").symlink_to(home)
    cluster.run("scratch", "set", home / "tmp")
    assert protection(home) == [[]]
    sync(cluster.point)  # or what the test before has removed could reach the trash
    cluster.run("trash", "retention", "1h", "--state", cluster.state)
    cluster.run("snapshot", "create", mnt, "protects")
    try:
        assert protection(home) == protection(home / "file") == protection(link) == [["snapshots", "trash"]]
        assert (protection(home / "tmp"), protection(mnt / ".snapshots/protects")) == ([[]], [])
        assert f"{home}/tmp is protected by nothing" in cluster.run("status", home / "tmp")
    finally:
        cluster.run("snapshot", "remove", "protects", "--state", cluster.state)
        cluster.run("trash", "retention", "0", "--yes", "--state", cluster.state)


def test_a_well_mount_does_not_pass_for_a_healthy_cluster(cluster, mnt, capfd, monkeypatch):
    """Monitoring reads the exit code."""
    assert main(["status"]) == 2
    assert f"shoal status {cluster.point}" in capfd.readouterr().err
    assert main(["status", str(mnt)]) == 0
    assert as_user(lambda: main(["status", "--state", str(cluster.state)])) != 0
    reach = ClusterChoice(state=str(cluster.state)).locate()
    monkeypatch.setattr(ClusterChoice, "first", Mock(return_value=reach))
    monkeypatch.setattr(status_command, "call", Mock(side_effect=PeerUnreachable("no node answers")))
    assert as_user(lambda: main(["status"])) == main(["status"]) != 0


@pytest.mark.release
def test_status_and_doctor_answer_while_the_home_is_on_a_mount_that_waits_or_is_dead(fresh, monkeypatch):
    fresh.up()
    (home := fresh.point / "home").mkdir()
    os.chown(home, USER, USER)
    sync(fresh.point)
    monkeypatch.setattr(mountinfo, "mounts", lambda: [one for one in EVERY_MOUNT() if one.point == str(fresh.point)])
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("SHOAL_CONFIG_DIR")

    def shown(name):
        return json.loads(re.sub("(?m)^shoal: .*", "", as_user(lambda: command(name))))

    os.kill(leader := next(one.process.pid for one in fresh.records() if one.kind == "mds"), signal.SIGSTOP)
    try:
        (waiting,) = shown("status")["mounts"]
        assert (waiting["state"], [one["by"] for one in waiting["protection"]]) == ("waiting", [None])
    finally:
        os.kill(leader, signal.SIGCONT)
    fresh.kill("mount")
    wait_until(lambda: outcome(os.statvfs, fresh.point).startswith("ENOTCONN"), "a dead mount")
    assert [one["state"] for one in shown("status")["mounts"]] == ["failed"]
    assert [one["mark"] for one in shown("doctor") if one["topic"] == "mount"] == ["wrong"]


def test_no_command_sends_a_user_to_an_operators_remedy(cluster, mnt, home):
    def said(*arguments):
        with tempfile.TemporaryFile("w+") as printed, contextlib.redirect_stderr(printed):
            code = main([*map(str, arguments)])
            printed.seek(0)
            return code, printed.read()

    point = mountinfo.mount_of(str(mnt), mountinfo.mounts()).point
    refused = [("top",), ("quota", "set", home, "--files", 1), ("snapshot", "limits"), ("pin", home)]
    for arguments in (*refused, ("scratch", "set", home), ("umount", point), ("handover", point), ("down",)):
        code, text = as_user(lambda arguments=arguments: said(*arguments))
        assert code, arguments
        assert "operator" in text, (arguments, text)
        assert not re.search("sudo|--state|as root|no cluster", text), (arguments, text)
    lines = as_user(lambda: command("doctor"))
    assert {line["mark"] for line in lines if line["topic"] == "mount"} == {"ok"}
    assert "chmod" not in str(lines)


def test_user_lists_compares_and_restores_from_snapshots(cluster, mnt, home):
    data = os.urandom(300_000)
    (home / "d").mkdir()
    for path in (home / "d/file", mnt / "secret"):
        path.write_bytes(data)
    subprocess.run(["chown", "-R", str(USER), home], check=True)
    (mnt / "secret").chmod(0o600)
    cluster.run("snapshot", "create", mnt, "for-user")
    try:
        (home / "d/file").write_bytes(b"mistake")
        command("snapshot", "restore", mnt / "secret", "for-user", "--to", mnt / "loaded")  # with the modules of root
        command("snapshot", "diff", home, "for-user")
        (row,) = as_user(lambda: command("snapshot", "versions", home / "d/file"))
        assert (row["snapshot"], row["size_bytes"]) == ("for-user", len(data))
        changes = as_user(lambda: command("snapshot", "diff", home, "for-user"))
        assert changes == [{"change": "modified", "path": "d/file"}]
        for words in ((home / "d", "for-user", "--to", home / "e"), (home / "d/file", "for-user", "--replace")):
            assert as_user(lambda words=words: command("snapshot", "restore", *words))["copied"] == 1
        for path in (home / "d/file", home / "e/file"):
            assert (path.read_bytes(), path.stat().st_uid) == (data, USER)
            assert command("info", path)["extents"] == command("info", row["path"])["extents"], "no byte has moved"
        for words in (
            (mnt / "secret", "for-user", "--to", home / "x"),
            (home / "d/file", "for-user", "--to", mnt / "x"),
        ):
            assert "Permission denied" in as_user(lambda words=words: command("snapshot", "restore", *words))
        assert sorted(os.listdir(home)) == ["d", "e"]
    finally:
        cluster.run("snapshot", "remove", "for-user", "--state", cluster.state)


def test_commands_show_a_user_what_they_show_root(cluster, mnt, home):
    (mnt / "closed").mkdir(mode=0o700)
    for name, size_bytes in (("large", 300_000), ("small", 10)):
        with open(home / name, "wb") as file:
            file.write(bytes(size_bytes))
            os.fchown(file.fileno(), USER, TEAM)
            os.fsync(file.fileno())
    cluster.run("quota", "set", home, "--soft", "100KiB", "--size", "1GiB")
    try:
        for arguments in (("quota", "get", home), ("du", home), ("tier", "where", home)):
            expected = command(*arguments)
            assert not isinstance(expected, str), expected
            assert as_user(lambda arguments=arguments: command(*arguments)) == expected
        assert as_user(lambda: command("quota", "get", home))["state"] == "grace"
    finally:
        cluster.run("quota", "remove", home)
    for path in (home, home / "large", home / "small"):
        expected = command("info", path) | {"extents": None}
        assert as_user(lambda path=path: command("info", path)) == expected
    assert as_user(lambda: command("quota", "get", "--user", USER))["used_bytes"] == 300_010
    assert as_user(lambda: command("quota", "get", "--group", TEAM), [TEAM])["used_bytes"] == 300_010
    for refused in (("--user", 0), ("--group", TEAM), (mnt / "closed",)):
        assert "Permission denied" in as_user(lambda refused=refused: command("quota", "get", *refused))
    assert "Permission denied" in as_user(lambda: command("tier", "where", mnt))


def test_user_finds_the_trash_without_naming_a_mount(cluster, mnt, home):
    sync(cluster.point)  # or what the test before has removed could reach the trash
    cluster.run("trash", "retention", "1h", "--state", cluster.state)
    try:
        as_user(lambda: (home / "file").write_text("data"))
        as_user((home / "file").unlink)
        command("trash", "list", home)  # with the modules of root
        assert [row["path"] for row in as_user(lambda: command("trash", "list"))] == [str(home / "file")]
        assert "only operators can purge" in as_user(lambda: command("trash", "purge", home, "--user", "0"))
        report = as_user(lambda: command("trash", "restore", home / "file"))
        assert report["restored"] == [{"path": str(home / "file")}]
        assert (home / "file").read_text() == "data"
    finally:
        cluster.run("trash", "retention", "0", "--yes", "--state", cluster.state)


def test_copy_through_the_mount_keeps_the_group_that_may_read_it(cluster, home):
    (home / "source").write_text("data")
    os.chown(home / "source", USER, TEAM)
    (home / "source").chmod(0o640)

    def copy():
        os.umask(0o022)
        with shoalfs.connect(str(cluster.point)) as client:
            inside = f"/{home.relative_to(cluster.point)}"
            client.copy_file(f"{inside}/source", f"{inside}/copy")

    as_user(copy, [TEAM])
    assert ((home / "copy").stat().st_mode, (home / "copy").stat().st_gid) == (0o100640, TEAM)
