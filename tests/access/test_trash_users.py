"""Users who are not root get their files back from the trash, through mounts that root has made."""

import contextlib
import errno
import itertools
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import tracemalloc

import msgspec
import pytest
import trio

import shoalfs
from harness.cluster import require_fuse
from harness.daemons.certified import Certified
from harness.users import run_as
from shoalfs.__main__ import main
from shoalfs.cli.commands import trash_restore
from shoalfs.cli.commands.trash_choice import Asked
from shoalfs.cli.commands.trash_sources import MountedTrash
from shoalfs.fs.vfs.kept_requests import KEPT_MAX
from shoalfs.host import mountinfo
from shoalfs.host.trash_attribute import PREFIX, RENEWAL, Restore, Search, TrashAttribute
from shoalfs.mds.messages import ListTrash

ALICE, BOB, TEAM = 41_000, 41_001, 42_000

_numbers = itertools.count()

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.fixture(scope="module")
def site():
    """``whole``: an operator's mount. ``narrow``: of a machine that has /granted, and whose 1000 is ALICE."""
    require_fuse()
    with Certified() as site:
        site.root.chmod(0o711)
        site.run("trash", "retention", "1h")
        site.whole, name = site.mount("admin"), site.machine()
        (site.whole / "granted").mkdir()
        (site.whole / "granted").chmod(0o777)
        site.allow(name, "/granted", "--uids", f"1000-1000:{ALICE}")
        site.narrow = site.mount(name)
        yield site
        for point in (site.narrow, site.whole):
            site.umount(point)
        assert "are lost" not in site.logs()
        site.run("fsck")


@pytest.fixture(autouse=True)
def only_this_cluster(site, monkeypatch):
    every = mountinfo.mounts
    monkeypatch.setattr(
        mountinfo, "mounts", lambda: [one for one in every() if not one.is_shoal or str(site.root) in one.point]
    )
    for name in ("SHOAL_CONFIG", "SHOAL_STATE", "SHOAL_MOUNT", "XDG_STATE_HOME", "XDG_RUNTIME_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(site.root))
    monkeypatch.setenv("SHOAL_CONFIG_DIR", str(site.root / "none"))
    command("list", "--config", site.config("admin"))  # loads the modules, which other users may not be allowed to read


@pytest.fixture
def team(site):
    path = site.whole / f"team{next(_numbers)}"
    path.mkdir()
    os.chown(path, 0, TEAM)
    path.chmod(0o2775)
    return path


def command(*arguments):
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as errors:
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(errors):
            code = main(["trash", *map(str, arguments)])
        out.seek(0)
        errors.seek(0)
        return [code, out.read(), errors.read()]


def by(uid, function, *arguments, groups=(TEAM,)):
    return run_as(lambda: function(*arguments), uid, uid, groups)


def listed(uid, *arguments, **options):
    code, out, errors = by(uid, command, "list", *arguments, "--json", **options)
    assert code == 0, errors
    return [row["path"] for row in json.loads(out)]


def fill(top, files, mode=0o664):
    os.umask(0o002)
    for name, data in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(data.encode())
        (top / name).chmod(mode)


def fill_and_remove(top, files):
    fill(top, files)
    shutil.rmtree(top)


def state(top):
    return {
        str(path.relative_to(top)): (one.st_mode, one.st_uid, one.st_gid, path.is_file() and path.read_text())
        for path in (top, *top.rglob("*"))
        for one in [path.lstat()]
    }


def test_user_undoes_the_removal_of_a_shared_tree(site, team):
    tree = team / "run"
    by(ALICE, fill, tree, {f"data/{number}": str(number) for number in range(300)} | {"deep/er/large": "x" * 300_000})
    by(ALICE, fill, tree, {"private": "secret"}, 0o600)
    by(BOB, fill, tree, {"of bob": "b"})
    by(BOB, os.symlink, "data/1", tree / "link")
    before = state(tree)
    by(BOB, shutil.rmtree, tree)
    assert not tree.exists()
    assert (listed(BOB + 1, team), listed(BOB, team, groups=())) == ([], [])
    assert sorted(listed(ALICE, tree / "deep")) == [str(tree / name) for name in ("deep", "deep/er", "deep/er/large")]
    assert listed(BOB, team, "--user", BOB, "--since", "1h") == listed(BOB, f"/{team.name}", "--user", BOB) != []
    assert listed(BOB, team, "--until", "1h") == []
    code, out, errors = by(BOB, command, "restore", tree, "--json")
    assert (code, json.loads(out)["withheld"], json.loads(out)["failed"]) == (2, 1, []), errors
    assert "1 more there that you may not read" in errors
    assert str(tree / "private") in listed(ALICE)
    assert by(ALICE, command, "restore", tree / "private") == [0, "", f"restored {tree}/private\n"]
    assert state(tree) == before
    assert site.run("trash", "list", f"/{team.name}") == ""


def shell(uid, directory, script):
    env = {"PATH": os.defpath, "HOME": str(directory), "EMAIL": "a@example.org"}
    env |= dict.fromkeys(("GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME"), "a")
    subprocess.run(["sh", "-ec", script], cwd=directory, user=uid, group=uid, extra_groups=[TEAM], env=env, check=True)


def train(run, *, then=None):
    """A job that commits rows and keeps its last checkpoint. Returns the names in its directory at the end."""
    fill(run, {"logs/out": "began"})
    with contextlib.closing(sqlite3.connect(run / "results.db")) as db:
        db.execute("create table trials (loss)")
        for step in range(3):
            fill(run, {f"step-{step}/weights": str(step)})
            if step:
                shutil.rmtree(run / f"step-{step - 1}")
            with db:
                db.executemany("insert into trials values (?)", [(step,)] * 100)
    names = names_in(run)
    if then is not None:
        then(run)
    return names


def rows_in(run):
    with contextlib.closing(sqlite3.connect(f"file:{run}/results.db?mode=ro", uri=True)) as db:
        return db.execute("select count(*) from trials").fetchone()[0]


def names_in(run):
    return sorted(str(path.relative_to(run)) for path in run.rglob("*"))


@pytest.mark.parametrize(
    ("remover", "how"),
    [
        (ALICE, None),
        (ALICE, "rm -rf run"),
        (BOB, "rm -rf run"),
        (BOB, r"find run -depth -exec rm -d {} \;"),
        (ALICE, "find run -depth -print0 | xargs -0 -n 2 rm -d"),
    ],
)
def test_restore_undoes_the_last_removal_alone(team, remover, how):
    run = team / "run"
    before = by(ALICE, lambda: train(run, then=None if how else shutil.rmtree))
    if how:
        shell(remover, team, how)
    code, _, errors = by(remover, command, "restore", run, *(("--since", "10m") if how == "rm -rf run" else ()))
    assert (code, names_in(run), rows_in(run)) == (0, before, 300), errors
    assert ("entries of other removals stay in the trash" in errors) == (remover == ALICE), errors
    code, _, errors = by(ALICE, command, "restore", run)
    assert (code, names_in(run)) == (2, before), "running it again brings nothing older"


@pytest.mark.parametrize("way", ["remove_tree", "shoal rm", "by names"])
def test_restore_undoes_the_last_removal_of_a_client_without_a_mount(site, team, way):
    top = f"/{team.name}/run"
    with site.connect("admin") as client:
        client.makedirs(f"{top}/sub")
        for name in ("sub/kept", "journal", "db"):
            client.write(f"{top}/{name}", b"data")
        client.unlink(f"{top}/journal")
        if way == "remove_tree":
            client.remove_tree(top)
        elif way == "by names":
            for directory, entries in reversed(list(client.walk(top))):
                for entry in entries:
                    if not entry.status.is_dir:
                        client.unlink(f"{os.fsdecode(directory)}/{entry.name}")
                client.rmdir(directory)
    if way == "shoal rm":
        site.run("rm", f"shoal:/{top}")
    site.run("trash", "restore", top)
    assert names_in(team / "run") == ["db", "sub", "sub/kept"]


def test_repository_comes_back_without_its_old_locks(team):
    shell(ALICE, team, "git init -q repo; cd repo; echo 1 > f; git add f; git commit -qm first; git status > /dev/null")
    before = names_in(team / "repo")
    shell(ALICE, team, "rm -rf repo")
    assert (by(ALICE, command, "restore", team / "repo")[0], names_in(team / "repo")) == (0, before)
    shell(ALICE, team / "repo", "echo 2 > f; git commit -qam second")


def test_directory_that_exists_gets_no_journal_and_the_user_chooses(team):
    by(ALICE, fill, team / "run", {"notes": "text", "plot": "image"})
    shell(ALICE, team, "rm run/notes run/plot")
    before = by(ALICE, train, team / "run")
    for options in ((), ("--since", "10m")):
        code, out, errors = by(ALICE, command, "restore", team / "run", "--json", *options)
        assert (code, "it is not clear which removal" in errors, names_in(team / "run")) == (2, True, before), errors
    (options,) = [one["options"] for one in json.loads(out)["candidates"] if one["program"] == "rm"]
    assert f"{options}: 2 entries" in errors
    assert by(ALICE, command, "restore", team / "run", *options.split())[0] == 0
    assert (names_in(team / "run"), rows_in(team / "run")) == (sorted([*before, "notes", "plot"]), 300)


def test_every_hard_link_comes_back_or_is_named(team):
    by(ALICE, fill, team / "cache", {"package": "code", "cleaned": "code"})
    by(BOB, fill, team / "cache", {"of bob": "code"})
    shell(ALICE, team, "cp -al cache env; ln env/package env/twin; echo own > env/a; ln env/a env/b; rm -rf env")
    shell(ALICE, team, "rm cache/cleaned")
    assert by(ALICE, command, "purge", team / "cache/cleaned")[0] == 0
    by(BOB, os.chmod, team / "cache/of bob", 0o644)
    code, out, errors = by(ALICE, command, "restore", team / "env", "--json")
    failed = {os.path.basename(one["path"]): one["error"] for one in json.loads(out)["failed"]}
    assert (code, sorted(failed)) == (2, ["cleaned", "of bob"]), errors
    assert "you may not link" in failed["of bob"]
    links = {path.name: path.stat().st_nlink for path in (team / "env").iterdir()}
    assert links == {"package": 3, "twin": 3, "a": 2, "b": 2}
    assert (team / "env/twin").samefile(team / "cache/package")
    assert by(BOB, command, "restore", team / "env/of bob")[0] == 0


def test_time_in_the_list_selects_that_version(team):
    shell(ALICE, team, "for n in 0 1 2; do echo $n > new; mv new f; done; rm f")
    rows = [row.split() for row in by(ALICE, command, "list", team / "f")[1].splitlines()[1:]]
    assert [row[2] for row in rows[:2]] == ["replaced"] * 2
    for version in (1, 0):
        at = " ".join(rows[version][:2])
        assert by(ALICE, command, "restore", team / "f", "--until", at, "--to", team / str(version))[0] == 0
        assert (team / str(version)).read_text() == f"{version}\n"
    whole_second = " ".join(rows[2][:2]).partition(".")[0]
    assert listed(ALICE, team, "--until", whole_second) == [str(team / "f")]


def test_users_purge_what_they_own_and_leave_the_way_to_the_rest(team):
    by(ALICE, fill, team / "d", {"shared/key": "secret", "private/key": "secret"})
    (team / "d/private").chmod(0o700)
    by(BOB, fill, team / "d", {"shared/thesis": "text"})
    shell(ALICE, team, "rm -rf d")
    assert "only operators can purge the files of others" in by(ALICE, command, "purge", team, "--user", BOB)[2]
    code, out, errors = by(ALICE, command, "purge", team / "d", "--json")
    assert (code, json.loads(out), "2 directories stay" in errors) == (0, {"purged": 3}, True), errors
    assert by(BOB, command, "restore", team / "d")[0] == 0
    assert names_in(team / "d") == ["shared", "shared/thesis"]


def test_slip_purges_nothing(site, team):
    by(ALICE, fill_and_remove, team / "d", {"thesis": "text"})
    before, admin = listed(ALICE, team), ("--config", site.config("admin"))
    for path in ("/", "shoal://", "shoal:///", f"{site.whole}/", site.whole):
        assert "use --all" in command("purge", path, *admin)[2]
    assert "2 entries with 4 B, of 41000: add --yes" in command("purge", f"{team}/", *admin)[2]
    for path in (f"{team}/", f"{team}/d/"):  # the second after `rm -rf "d/$UNSET"`
        assert "add --yes" in by(ALICE, command, "purge", path)[2]
    for shorter in ("0", "1ms"):
        code, _, errors = command("retention", shorter, *admin)
        assert (code, "purges at once" in errors, str(ALICE) in errors) == (2, True, True), errors
    assert [command("retention", keeps, *admin)[0] for keeps in ("59min", "1h")] == [0, 0]
    assert listed(ALICE, team) == before != []
    assert command("purge", f"{team}/", "--yes", *admin)[0] == 0
    assert listed(ALICE, team) == []


def test_very_deep_path_is_refused_at_once(team):
    def restore():
        tracemalloc.start()
        code, _, errors = command("restore", f"{team}{'/d' * 30_000}")
        return code, "longer than 4096 bytes" in errors, tracemalloc.get_traced_memory()[1] < 20 << 20

    assert by(ALICE, restore) == [2, True, True]


def test_restore_replaces_nothing_and_finds_the_tree_before_the_present_one(site, team):
    by(ALICE, fill_and_remove, team / "out", {"sub/result": "old"})
    by(ALICE, fill, team / "out", {"sub/result": "new"})
    assert listed(ALICE, team / "out/sub/result") == [str(team / "out/sub/result")]
    rows = site.run("trash", "list", f"/{team.name}/out/sub/result", "--user", ALICE).splitlines()
    assert [row.split()[-2:] for row in rows] == [["user", "path"], [str(ALICE), f"/{team.name}/out/sub/result"]]
    code, _, errors = by(ALICE, command, "restore", team / "out")
    assert (code, "File exists: restore it elsewhere with --to" in errors) == (2, True), errors
    assert "Permission denied" in by(ALICE, command, "restore", team / "out", "--to", site.whole / "mine")[2]
    assert by(ALICE, command, "restore", team / "out/sub", "--to", team / "out/old")[0] == 0
    assert [(team / "out" / name / "result").read_text() for name in ("old", "sub")] == ["old", "new"]


@pytest.mark.parametrize("is_operator", [False, True])
def test_directory_comes_back_although_a_shell_still_stands_in_it(site, team, is_operator):
    by(ALICE, fill, team / "d", {"sub/f": "data"})
    stands = os.open(team / "d/sub", os.O_PATH)
    try:
        by(BOB, shutil.rmtree, team / "d")
        if is_operator:
            by(BOB, lambda: os.fsync(os.open(team, os.O_RDONLY)))
            site.run("trash", "restore", team / "d")
        else:
            assert by(BOB, command, "restore", team / "d")[0] == 0
        by(ALICE, fill, team / "d", {"sub/g": "more"})
        assert (sorted(os.listdir(team / "d/sub")), (team / "d/sub/f").read_text()) == (["f", "g"], "data")
    finally:
        os.close(stands)


def test_symlink_in_place_of_a_restored_directory_does_not_divert_its_files(team):
    by(ALICE, fill, team / "private", {"secret": "data"})
    (team / "private").chmod(0o700)
    by(ALICE, shutil.rmtree, team / "private")

    def swap(path, is_directory):
        if is_directory:
            by(BOB, os.rmdir, path)
            by(BOB, os.symlink, ".", path)

    report = trio.run(trash_restore.restore, MountedTrash(bytes(team)), bytes(team), None, ListTrash(), Asked(), swap)
    assert (os.listdir(team), report.left) == (["private"], 1)


@pytest.mark.parametrize(
    ("confined", "is_refused"),
    [
        (["setpriv", "--bounding-set=-sys_admin"], False),
        (["setpriv", "--bounding-set=-dac_override,-dac_read_search"], True),
        (["setpriv", "--bounding-set=-fowner"], True),
        (["unshare", "--map-root-user"], True),
    ],
)
def test_root_of_a_container_needs_the_capabilities_that_pass_permissions(team, confined, is_refused):
    by(ALICE, fill_and_remove, team / "private", {"secret": "data"})
    name = PREFIX + b"confined"
    os.setxattr(team, name, msgspec.msgpack.encode(Search(ListTrash())))
    program = f"import os; print(os.getxattr({bytes(team)!r}, {name!r}))"
    done = subprocess.run([*confined, sys.executable, "-Sc", program], capture_output=True, text=True, check=False)
    assert ("secret" in done.stdout, "PermissionError" in done.stderr) == (not is_refused, is_refused), done.stderr


def test_nobody_can_make_the_kernel_discard_a_directory_that_was_not_removed(team):
    by(ALICE, fill, team / "d", {"f": "data"})
    entries = (((team / "d").stat().st_ino, b"d", 0),)

    def after_a_pretended_restore():
        assert TrashAttribute().restore(bytes(team), bytes(team), entries) == [(0, "")]
        os.lstat(os.path.join(bytes(team), RENEWAL + b"d"))

    for uid in (BOB, ALICE, 0):
        with pytest.raises(PermissionError):
            by(uid, after_a_pretended_restore)


def test_quota_stops_a_restore_which_goes_on_when_there_is_room(site, team):
    by(ALICE, fill_and_remove, team / "d", dict.fromkeys("abc", "data"))
    site.run("quota", "set", f"/{team.name}", "--files", "2")
    code, _, errors = by(ALICE, command, "restore", team / "d")
    assert (code, "is used up: make room" in errors, len(os.listdir(team / "d")) < 3) == (2, True, True), errors
    site.run("quota", "remove", f"/{team.name}")
    assert by(ALICE, command, "restore", team / "d")[0] == 0
    assert sorted(os.listdir(team / "d")) == ["a", "b", "c"]


def test_volumes_show_only_their_own_trash_and_read_only_ones_none(site, team):
    for name in ("rw", "ro"):
        by(ALICE, fill, team / name, {"f": name})
        ino = (team / name / "f").stat().st_ino
        (team / name / "f").unlink()
    with contextlib.ExitStack() as undo:
        for name in ("rw", "ro"):
            (site.root / name).mkdir()
            subprocess.run(["mount", "--bind", "-o", name, team / name, site.root / name], check=True)
            undo.callback(subprocess.run, ["umount", site.root / name], check=True)
        writable, read_only = (os.fsencode(site.root / name) for name in ("rw", "ro"))
        assert listed(ALICE, site.root / "rw") == [str(site.root / "rw/f")]
        assert "Read-only file system" in by(ALICE, command, "restore", site.root / "ro/f")[2]
        restore = TrashAttribute().restore
        assert by(ALICE, restore, writable, writable, ((ino, b"taken", 0),))[0][0] == errno.ENOENT
        for origin, directory in ((read_only, writable), (writable, read_only)):
            with pytest.raises(OSError, match="Read-only"):
                by(ALICE, restore, origin, directory, ((ino, b"taken", 0),))
        assert by(ALICE, command, "restore", site.root / "rw/f")[0] == 0
    point = site.mount("admin", f"subdir=/{team.name}/ro")
    try:
        assert by(ALICE, command, "restore", point / "f") == [0, "", f"restored {point}/f\n"]
        assert (point / "f").read_text() == "ro"
    finally:
        site.umount(point)


@pytest.mark.release
def test_restricted_machine_restores_for_its_mapped_users_alone(site):
    here = site.narrow / "granted"
    by(1000, fill_and_remove, here / "d", {"f": "data"})
    assert listed(ALICE, here) == []
    rows = json.loads(by(1000, command, "list", here, "--user", 1000, "--json")[1])
    assert {row["path"]: row["removed_by_uid"] for row in rows} == {f"{here}/d/f": 1000, f"{here}/d": 1000}
    assert "that this machine is granted" in by(1000, command, "list", site.narrow)[2]
    assert "has nothing with this path" in command("restore", here / "d")[2], "root is not mapped"
    by(1000, fill_and_remove, here / "secret", {"key": "data"})
    assert by(1000, command, "purge", here / "secret/key")[0] == 0
    assert listed(1000, here / "secret") == [str(here / "secret")]
    assert by(1000, command, "restore", here / "d")[0] == 0
    assert ((here / "d/f").read_text(), (site.whole / "granted/d/f").stat().st_uid) == ("data", ALICE)


def test_mount_keeps_the_requests_of_users_apart_and_refuses_bad_ones(team):
    name, search = PREFIX + b"same", msgspec.msgpack.encode(Search(ListTrash()))
    by(ALICE, os.setxattr, team, name, search)
    for uid, directory in ((BOB, team), (ALICE, team.parent)):
        with pytest.raises(OSError, match="No data"):
            by(uid, os.getxattr, directory, name)
    by(BOB, lambda: [os.setxattr(team, PREFIX + b"%d" % number, search) for number in range(2 * KEPT_MAX)])
    assert by(ALICE, lambda: len(os.getxattr(team, name)))
    for entries in ((), ((5, b"a/b"),), ((5, b".."),), ((0, b"a"),), ((5, b"a" * 256),), ((5, b"a"),) * 129):
        with pytest.raises(OSError, match="Invalid argument"):
            os.setxattr(team, name, msgspec.msgpack.encode(Restore(entries)))
    assert TrashAttribute().restore(bytes(team), bytes(team), (((1 << 64) - 1, b"a", 0),))[0][0] == errno.ENOENT


@pytest.mark.parametrize("mode", [0o775, 0o555])
def test_rotated_checkpoint_comes_back_under_its_name_and_stays(team, mode):
    def save(*steps):
        for step in steps:
            fill(team / "staged", {"weights": str(step), "sub/state": "{}"})
            (team / "staged/sub").chmod(mode)
            shoalfs.publish(team / "staged", team / f"step-{step}", keep=2)

    assert shoalfs.latest_checkpoint(team) is None  # loads the modules
    by(ALICE, save, 1, 2, 3)
    assert str(team / "step-1/weights") in listed(ALICE, team)
    code, _, errors = by(ALICE, command, "restore", team / "step-1")
    assert code == 0, errors
    by(ALICE, save, 4)
    assert sorted(path.name for path in team.glob("step-*")) == ["step-1", "step-3", "step-4"]
    assert [(team / "step-1" / name).read_text() for name in ("weights", "sub/state")] == ["1", "{}"]
    for name in ("step-3", "step-4"):  # the run goes back to it
        shutil.rmtree(team / name)
    assert shoalfs.latest_checkpoint(team) == str(team / "step-1")
