"""After `shoal snapshot restore` a tree is what it was: for root, and for a user who works through the mount."""

import contextlib
import json
import os
import random
import shutil
import stat
import subprocess
import tempfile
from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.daemons.stored import describe
from harness.users import run_as
from shoalfs.__main__ import main
from shoalfs.host import mountinfo
from shoalfs.host.mount_attributes import CONTENT
from shoalfs.mds.messages import ACL_ACCESS, ACL_DEFAULT, acl
from shoalfs.mds.messages.acl import AclEntry, Tag

USER, TEAM, GUEST = 41_000, 42_000, 43_000
NAMES = ("a", "b", "c", "d", os.fsdecode(b"\xff \n"), ".shoal-sync-0123456789abcdef")
CAPABILITY = bytes.fromhex("0100000200200000000000000000000000000000")

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


def command(*arguments):
    with tempfile.TemporaryFile("w+") as printed, tempfile.TemporaryFile("w+") as errors:
        with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(errors):
            code = main([*map(str, arguments), "-o", "json"])
        printed.seek(0), errors.seek(0)
        return code, json.loads(printed.read() or "null"), errors.read()


@pytest.fixture
def run(cluster: Cluster, mnt: Path, monkeypatch):
    """Runs `shoal snapshot` as root or as the user, and returns its JSON. All snapshots are removed afterwards."""
    every = mountinfo.mounts
    monkeypatch.setattr(
        mountinfo, "mounts", lambda: [one for one in every() if not one.is_shoal or str(cluster.root) in one.source]
    )
    monkeypatch.setenv("HOME", str(cluster.root))
    monkeypatch.setenv("SHOAL_CONFIG_DIR", str(cluster.root / "none"))
    for action in ("restore", "diff"):  # the user may not be allowed to read the modules
        command("snapshot", action, mnt, "none")

    def run(uid: int, *arguments, code: int = 0):
        found, printed, errors = run_as(lambda: command("snapshot", *arguments), uid, uid, [TEAM])
        assert found == code, (printed, errors)
        return errors if printed is None else printed

    yield run
    listed = json.loads(cluster.run("snapshot", "list", "--json", "--state", cluster.state))["snapshots"]
    cluster.run("snapshot", "remove", *(row["name"] for row in listed), "--state", cluster.state)


def list_for(guest_bits: int, mode: int = 0o750) -> bytes:
    owner, group = AclEntry(Tag.USER_OBJ, mode >> 6), AclEntry(Tag.GROUP_OBJ, mode >> 3 & 7)
    return acl.encode(
        (owner, AclEntry(Tag.USER, guest_bits, GUEST), group, AclEntry(Tag.MASK, 7), AclEntry(Tag.OTHER, mode & 7))
    )


def below(top: Path) -> list[Path]:
    return sorted(Path(above, name) for above, directories, files in os.walk(top) for name in directories + files)


def full_copy(top: Path) -> dict:
    """All that is promised about each name, with the first name of the same file."""
    found, first = describe(top), {}
    for path in below(top):
        name = (b"./" + os.fsencode(path.relative_to(top))).hex()
        found[name]["first name"] = first.setdefault(path.lstat().st_ino, name)
    return {(bytes.fromhex(name), key): value for name, one in found.items() for key, value in one.items()}


def overwrite(path: Path, rng: random.Random) -> None:
    """Size and mtime stay."""
    before = path.stat()
    with open(path, "r+b") as file:
        file.seek(rng.randrange(max(1, before.st_size)))
        file.write(rng.randbytes(min(1, before.st_size)))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def change(top: Path, rng: random.Random, uid: int) -> None:
    """One random change, by root. For a user, everything is that user's and in one of the user's groups."""
    paths = [top, *below(top)]
    directories = [path for path in paths if stat.S_ISDIR(path.lstat().st_mode)]
    files = [path for path in paths if stat.S_ISREG(path.lstat().st_mode)] or [top / "none"]
    plain, any_ = rng.choice(directories + files), rng.choice(paths[1:] or files)
    file, new = rng.choice(files), rng.choice(directories) / rng.choice(NAMES)
    readable = 0o500 if uid else 0  # a user restores only what that user could read
    is_new = not os.path.lexists(new)

    def create() -> None:
        with open(new, "xb") as made:
            made.seek(rng.choice((0, 0, 70_000)))
            made.write(rng.randbytes(rng.choice((0, 10, 10, 100_000))))

    changes = [
        *(create, create, create, create, new.mkdir, new.mkdir),
        lambda: new.symlink_to(rng.choice((*NAMES, top.parent / "outside"))),
        lambda: os.mknod(new, rng.choice((stat.S_IFIFO, stat.S_IFSOCK)) | 0o640),
        lambda: os.link(any_, new, follow_symlinks=False),
        lambda: os.link(file, new),
        lambda: any_.rename(new),
        lambda: shutil.rmtree(any_) if any_ in directories else any_.unlink(),
        lambda: overwrite(file, rng),
        lambda: os.truncate(file, rng.choice((0, 5, 200_000))),
        lambda: (subprocess.run(["cp", "-a", file, top / "copy"], capture_output=True), (top / "copy").rename(file)),
        lambda: os.utime(any_, ns=(0, rng.randrange(1 << 60)), follow_symlinks=False),
        lambda: plain.chmod(rng.randrange(0o10000) | readable),
        lambda: os.lchown(any_, uid or rng.choice((0, GUEST)), rng.choice((uid, TEAM))),
        lambda: os.setxattr(plain, rng.choice(("user.a", "user.b")), rng.randbytes(2)),
        lambda: os.setxattr(plain, ACL_ACCESS, list_for(rng.randrange(8), rng.randrange(0o1000) | readable)),
        lambda: os.setxattr(rng.choice(directories), ACL_DEFAULT, list_for(rng.randrange(8))),
        lambda: os.removexattr(plain, rng.choice(os.listxattr(plain) or ["user.a"])),
    ]
    if not uid:
        changes += [
            lambda: os.mknod(new, stat.S_IFCHR | 0o600, os.makedev(240, rng.randrange(2))),
            lambda: os.setxattr(any_, "trusted.a", rng.randbytes(2), follow_symlinks=False),
            lambda: os.setxattr(file, "security.capability", CAPABILITY),
        ]
    with contextlib.suppress(OSError):  # such as a name that exists
        rng.choice(changes)()
    if uid and is_new and os.path.lexists(new) and new.lstat().st_uid != uid:
        os.lchown(new, uid, uid)


@pytest.mark.in_ci("0-41000")
@pytest.mark.parametrize("uid", [0, USER])
@pytest.mark.parametrize("seed", range(int(os.environ.get("SHOAL_SIM_SEEDS", "1"))))
def test_restore_after_random_history_equals_full_copy(cluster: Cluster, mnt: Path, run, uid: int, seed: int):
    rng, top, copies = random.Random(seed), mnt / "top", {}
    top.mkdir()
    (mnt / "outside").mkdir()
    os.setxattr(mnt, ACL_DEFAULT, list_for(7))
    for path in (mnt, top):
        os.chown(path, uid, uid)
    outside = full_copy(mnt / "outside")
    for turn in range(3):
        for _ in range(30 if turn else 60):
            change(top, rng, uid)
        copies[name := f"{mnt.name}-{turn}"] = full_copy(top)
        cluster.run("snapshot", "create", rng.choice((top, mnt)), name)
        for _ in range(30):
            change(top, rng, uid)
        name = rng.choice(list(copies))
        assert run(uid, "diff", top, name)
        for path in below(top):
            if not path.is_symlink() and rng.random() < 0.1:
                path.chmod(rng.choice((0, 0o444)))
        assert not run(uid, "restore", top, name, "--delete")["warnings"]
        assert full_copy(top) == copies[name]
        assert run(uid, "diff", top, name) == []
    again = run(uid, "restore", top, name, "--delete")
    assert [again[key] for key in ("copied", "updated", "deleted")] == [0, 0, 0]
    run(uid, "restore", top, name, "--to", mnt / "beside")
    assert full_copy(mnt / "beside") == copies[name]
    assert full_copy(mnt / "outside") == outside


def test_user_restores_files_of_others_without_opening_them(cluster: Cluster, mnt: Path, run):
    (mnt / "old").mkdir(), (mnt / "home").mkdir()
    os.chown(mnt / "home", USER, USER)
    for name, gid in (("team", TEAM), ("foreign", 44_000)):
        (mnt / "old" / name).write_bytes(bytes(100_000))
        os.chown(mnt / "old" / name, GUEST + 1, gid)
        (mnt / "old" / name).chmod(0o4750)
    named = acl.decode(list_for(4))
    os.setxattr(mnt / "old/foreign", ACL_ACCESS, acl.encode(tuple(one._replace(id=USER) for one in named)))
    cluster.run("snapshot", "create", mnt, mnt.name)
    words = ("restore", mnt / "old", mnt.name, "--to", mnt / "home/new", "--replace")
    assert len(run(USER, *words)["warnings"]) == 2
    team, foreign = (mnt / "home/new/team").stat(), mnt / "home/new/foreign"
    assert (team.st_uid, team.st_gid, stat.S_IMODE(team.st_mode)) == (USER, TEAM, 0o750)
    with pytest.raises(PermissionError):
        run_as(lambda: len(foreign.read_bytes()), GUEST, USER)
    assert run(USER, *words)["unchanged"] == 2
    assert os.getxattr(foreign, CONTENT) == os.getxattr(mnt / "old/foreign", CONTENT) != b"", "no byte has moved"
    with pytest.raises(PermissionError):
        run_as(lambda: len(os.getxattr(foreign, CONTENT)), GUEST, GUEST)


@pytest.mark.parametrize("uid", [0, USER])
def test_delete_spares_what_the_snapshot_left_out(cluster: Cluster, mnt: Path, run, uid: int):
    for name in ("still", "unset", "renamed"):
        (mnt / name).mkdir()
        cluster.run("scratch", "set", mnt / name)
        (mnt / name / "step").write_text(name), (mnt / name / "best").write_text(name)
    (mnt / "code").write_text("good")
    subprocess.run(["chown", "-R", f"{uid}:{uid}", mnt], check=True)
    cluster.run("snapshot", "create", mnt, mnt.name)
    for name in ("unset", "renamed"):
        cluster.run("scratch", "unset", mnt / name)
    for old, new in (("renamed", "elsewhere"), ("still/best", "promoted"), ("code", "moved")):
        (mnt / old).rename(mnt / new)
    (mnt / "added").write_text("new"), (mnt / "still/later").write_text("new")
    assert len(run(uid, "restore", mnt, mnt.name, "--delete")["warnings"]) == 2
    assert {str(path.relative_to(mnt)) for path in below(mnt) if path.is_file()} == {
        "code", "promoted", "still/step", "still/later", "unset/step", "unset/best", "elsewhere/step", "elsewhere/best",
    }  # fmt: skip
    assert [one["path"] for one in run(uid, "diff", mnt, mnt.name)] == ["elsewhere/", "promoted"]


def test_removed_directory_of_the_snapshot_comes_back(cluster: Cluster, mnt: Path, run):
    top = mnt / "above/top"
    (top / "private/sub").mkdir(parents=True)
    (top / "private/sub/file").write_text("precious")
    subprocess.run(["chown", "-R", f"{USER}:{TEAM}", top], check=True)
    (top / "private").chmod(0o750)
    before = full_copy(top)
    cluster.run("snapshot", "create", top, mnt.name)
    shutil.rmtree(top.parent)
    assert "ask an operator" in run(USER, "restore", top, mnt.name, code=1)
    assert "no snapshot nope is of this path" in run(0, "restore", top, "nope", code=1)
    (row,) = run(0, "versions", top)
    assert "above: the snapshot does not have" in run(0, "restore", top / "private/sub/file", mnt.name)["warnings"][0]
    assert full_copy(top) == before
    top.rename(mnt / "renamed")
    cluster.run("snapshot", "restore", f"/{mnt.name}/above/top", mnt.name, "--state", cluster.state)
    run(0, "restore", row["path"], mnt.name, "--to", mnt / "beside")
    assert full_copy(top) == full_copy(mnt / "beside") == before
    assert run(0, "diff", top, mnt.name) == []


def test_restore_stops_at_symlinks_mounts_and_quotas(cluster: Cluster, mnt: Path, run):
    (mnt / "live").mkdir()
    (mnt / "live/big").write_bytes(bytes(600_000))
    (mnt / "many").mkdir()
    for number in range(6):
        (mnt / f"many/{number}").write_bytes(bytes(140_000))
    (mnt / "link").symlink_to(mnt / "live")
    subprocess.run(["chown", "-hR", f"{USER}:{USER}", mnt], check=True)
    cluster.run("snapshot", "create", mnt, mnt.name)
    (mnt / "link").unlink()
    assert "not in snapshot" in run(USER, "restore", mnt / "link/big", mnt.name, code=1)
    (mnt / "inner").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "inner", mnt / "inner"], check=True)
    try:
        (mnt / "inner/file").write_text("of another filesystem")
        os.chown(mnt / "inner/file", USER, USER)
        (failure,) = run(USER, "restore", mnt, mnt.name, "--delete", code=1)["failures"]
        assert ("is mounted there" in failure["error"], os.listdir(mnt / "inner")) == (True, ["file"])
    finally:
        subprocess.run(["umount", mnt / "inner"], check=False)
    overwrite(mnt / "live/big", random.Random(1))
    cluster.run("quota", "set", mnt / "live", "--size", "1MiB")
    assert "until its copy is whole" in shoal("snapshot", "restore", mnt / "live/big", mnt.name, "--replace").stderr
    for path in below(mnt / "many"):
        overwrite(path, random.Random(1))
    cluster.run("quota", "set", mnt / "many", "--size", "1MiB")
    assert run(0, "restore", mnt / "many", mnt.name, "--replace")["copied"] == 6, "there is room for one at a time"
