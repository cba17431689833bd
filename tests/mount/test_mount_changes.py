"""`shoal changes` and `shoalfs.changes` on real mounts."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime
from itertools import takewhile

import pytest

import shoalfs
from harness.cluster import Cluster, require_fuse, shoal
from harness.users import run_as
from harness.waits import wait_until

USER = 41_000


@pytest.fixture(scope="module")
def logged():
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        (cluster.point / "older").write_bytes(b"x")
        assert "the change log is off: ask an operator" in shoal("changes", cluster.point).stderr
        cluster.run("change-log", "on", "--state", cluster.state)
        yield cluster
        cluster.fsck()


@pytest.fixture
def top(logged, tmp_path):
    (made := logged.point / tmp_path.name).mkdir()
    with logged.unhung():
        yield made


def writes(top):
    return [
        (os.path.basename(one.path), one.size_bytes, one.uid) for one in shoalfs.changes(top) if one.kind == "write"
    ]


@pytest.mark.parametrize("size_bytes", [100, 100_000, 3_000_000])
def test_write_is_listed_once_after_the_last_close(top, size_bytes):
    for number in range(20):
        (top / f"whole{number}").write_bytes(bytes(min(size_bytes, 100_000)))
    with open(top / "synced", "wb", buffering=0) as synced, open(top / "redirected", "wb", buffering=0) as redirected:
        os.close(os.dup(redirected.fileno()))  # as a shell does
        synced.write(bytes(size_bytes))
        os.fsync(synced.fileno())
        with open(top / "later", "ab") as later:
            os.fsync(later.fileno())
        wait_until(lambda: ("later", 0, os.geteuid()) in writes(top), "a later file is finished")
        synced.write(b"x")
        redirected.write(b"x")
    expected = [(path.name, path.stat().st_size, os.geteuid()) for path in top.iterdir()]
    wait_until(lambda: set(expected) <= set(writes(top)), "all are finished")
    assert sorted(writes(top)) == sorted(expected)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_user_is_named_and_sees_no_private_directory(logged, top):
    (logged.point / "older").chmod(0o666)
    run_as(lambda: (logged.point / "older").write_bytes(b"new"), USER, USER)
    wait_until(lambda: ("older", 3, USER) in writes(logged.point), "the write of a file from before the log")
    (top / "private").mkdir(0o700)
    (top / "private/secret").touch()
    assert run_as(lambda: [one.path for one in shoalfs.changes(top)], USER, USER) == [str(top), f"{top}/private"]
    with pytest.raises(PermissionError):
        run_as(lambda: list(shoalfs.changes(top / "private")), USER, USER)


def test_command_continues_at_a_cursor_or_a_time(logged, top):
    def listed(*arguments):
        return [json.loads(line) for line in logged.run("changes", *arguments, "--json").splitlines()]

    cursor, began = listed(top)[-1]["cursor"], datetime.now(UTC).isoformat()
    subprocess.run("mkdir a; chmod 700 a; mv a b; rmdir b", shell=True, cwd=top, check=True)
    *found, end = listed(top, "--since", cursor)
    assert [one["kind"] for one in found] == ["create", "permissions", "rename", "remove"]
    assert {one["machine"] for one in found} == {socket.gethostname()}
    assert listed(top, "--since", began)[:-1] == found
    direct = listed(f"shoal://{top.name}", "--since", found[2]["cursor"], "--state", logged.state)
    assert direct[:-1] == [found[3] | {"path": f"/{top.name}/b"}]
    os.mkdir(os.fsencode(top) + b"/\x1b[2J\n\xff")
    assert logged.run("changes", top, "--since", end["cursor"]).endswith(f"create       {top}/\\x1b[2J\\x0a\\xff\n")


def test_follower_gets_what_a_client_writes_later(logged, top):
    with shoalfs.connect(top) as client:
        follower = shoalfs.changes("/", "now", follow=True, client=client)
        client.write("/f", b"abc")
        assert [next(follower)[2:4] for _ in range(2)] == [("create", "/f"), ("write", "/f")]


@pytest.mark.parametrize(
    ("since", "text"),
    [("2d", "reaches back only to"), ("0" * 8 + "-" + "7" * 16, "another cluster"), ("soon", "expected a cursor")],
)
def test_bad_start_is_an_error(top, since, text):
    done = shoal("changes", top, "--since", since, "--json")
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2 if since == "soon" else 1, "", 1)
    assert text in done.stderr


def test_time_before_the_log_lists_what_is_kept_and_one_in_the_future_is_refused(top):
    done = shoal("changes", top, "--since", "yesterday")
    assert (done.returncode, done.stdout.split()[-2:]) == (0, ["create", str(top)])
    assert "earlier changes are missing" in done.stderr
    assert "not in the future" in shoal("changes", top, "--since", "2200-01-01").stderr


def test_removed_path_and_file_have_their_changes(top):
    subprocess.run("mkdir -p run/step run/step2; touch f; rm -r run", shell=True, cwd=top, check=True)
    found = [(one.kind, one.path, one.uid) for one in shoalfs.changes(f"{top}/run/step/")]
    assert found == [(kind, f"{top}/run/step", os.geteuid()) for kind in ("create", "remove")]
    assert {one.path for one in shoalfs.changes(top / "f")} == {f"{top}/f"}
    with pytest.raises(FileNotFoundError):
        shoalfs.changes(top / "never")


def test_files_that_are_published_by_a_rename_arrive(logged, top):
    (incoming := top / "incoming").mkdir()
    cursors, found = [shoalfs.arrivals(incoming).cursor], set()
    script = "mkdir -p s/d; echo >s/d/a; echo >incoming/b.tmp; mv incoming/b.tmp incoming/b; ln incoming/b incoming/c"
    subprocess.run(script, shell=True, cwd=top, check=True)
    shoalfs.publish(top / "s", incoming / "set")

    def follow():
        for file in shoalfs.arrivals(incoming, cursors[-1]):
            found.add(file.path)
            cursors.append(file.cursor)
        return found

    there = {os.path.join(directory, name) for directory, _, names in os.walk(incoming) for name in names}
    assert {f"{incoming}/{name}" for name in ("set/d/a", "b", "c")} <= there
    wait_until(lambda: follow() == there, "all have arrived")
    direct = logged.run("changes", "--arrived", f"shoal://{top.name}/incoming", "--state", logged.state)
    assert {f"{logged.point}{path}" for path in direct.splitlines()} == there


@pytest.mark.parametrize("since", [None, "now"])
@pytest.mark.parametrize("listing", [shoalfs.changes, shoalfs.arrivals])
def test_follower_starts_before_its_directory(top, tmp_path, listing, since):
    follower = listing(top / "run/out", since, follow=True)
    resumed = listing(top / "run/out", follower.cursor, follow=True)
    assert follower.is_missing
    subprocess.run("touch other; mkdir -p run/out; echo >run/out/f", shell=True, cwd=top, check=True)
    for one in follower, resumed:
        assert {item.path for item in takewhile(lambda item: item.path != f"{top}/run/out/f", one)} <= {
            f"{top}/run/out"
        }
        assert not one.is_missing
    with pytest.raises(OSError, match="no change log here"):
        listing(tmp_path / "not/mounted", since, follow=True)


def test_path_from_the_root_is_taken_but_no_follower_waits_for_a_missing_mount(logged, top):
    assert logged.run("changes", f"/{top.name}", "--state", logged.state).endswith(f" /{top.name}\n")
    done = shoal("changes", "/no-mount/in", "--arrived", "--follow", "--state", logged.state)
    assert (done.returncode, "not in a mount of shoalfs" in done.stderr) == (2, True)


def test_saved_cursor_is_taken_and_a_damaged_one_skips_nothing(logged, top):
    subprocess.run("touch a b c; sync a b c", shell=True, cwd=top, check=True)
    wait_until(lambda: len(list(shoalfs.arrivals(top))) == 3, "all have arrived")
    first, *rest = shoalfs.arrivals(top)
    wanted, cursor = {one.path for one in rest}, first.cursor
    for saved in f"{cursor}\n", f"\ufeff{cursor} \r\n":
        assert {one.path for one in shoalfs.arrivals(top, saved)} == wanted
        assert set(logged.run("changes", top, "--arrived", "--since", saved).split()) == wanted
    for end in range(len(cursor)):
        with suppress(ValueError):
            assert {one.path for one in shoalfs.arrivals(top, cursor[:end])} >= wanted, end
    assert "cut off" in shoal("changes", top, "--since", cursor[:20]).stderr
    for listing in shoalfs.changes, shoalfs.arrivals:
        with pytest.raises(shoalfs.ChangesLostError, match="in the future"):
            listing(top, f"{cursor[:9]}7{cursor[10:]}")


def test_interrupted_follower_prints_its_cursor(top):
    command = ["env", "--default-signal=INT", sys.executable, "-m", "shoalfs", "changes", top, "--follow", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        first = json.loads(process.stdout.readline())
        process.send_signal(signal.SIGINT)
        end = json.loads(process.stdout.readlines()[-1])
    assert (process.returncode, end["kind"]) == (130, "end")
    assert [one.cursor for one in shoalfs.changes(top, end["cursor"])] in ([], [first["cursor"]])
