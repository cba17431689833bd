"""`shoal sync` into a cluster, out of it, and between two; `shoal clone`."""

import json
import os
import shutil
import stat
import subprocess
import tarfile

import pytest

import shoalfs
from harness.cluster import shoal
from harness.syncing import files, fill, packed
from harness.users import NOBODY, run_as
from harness.workloads.varied_tree import kept, make
from shoalfs.__main__ import main
from shoalfs.client.sync_client import run_with
from shoalfs.mds import messages as m


def changes(*arguments):
    done = shoal("sync", *arguments, "-o", "json")
    assert done.returncode == 0, done.stderr
    return tuple(json.loads(done.stdout)[key] for key in ("copied", "updated", "deleted"))


@pytest.mark.essential
def test_tree_goes_in_and_out_and_only_differences_are_copied(cluster, mnt, tmp_path):
    source = make(tmp_path / "source")
    (source / os.fsdecode(b"\xff\n")).touch()
    arguments = (source, f"shoal://{mnt.name}/copy", "--state", cluster.state, "--delete", "--owners", "--verify")
    assert changes(*arguments) == (10, 0, 0)
    assert kept(mnt / "copy") == kept(source)
    (source / "linked").write_bytes(b"other")
    (source / "hole").chmod(0o4700)
    (source / "none").unlink()
    os.truncate(source / "large", 3_000_000)
    assert changes(*arguments) == (3, 1, 1)
    assert changes(mnt / "copy", tmp_path / "back", "--owners") == (9, 0, 0)
    assert kept(tmp_path / "back") == kept(source)
    assert "the source is in it" in shoal("sync", mnt / "copy/a", *arguments[1:]).stderr


def test_tree_goes_to_another_cluster_and_stops_at_its_quotas(mnt, fresh, tmp_path):
    fresh.up()
    assert changes(make(mnt), "shoal://copy", "--state", fresh.state) == (9, 0, 0)
    assert kept(fresh.point / "copy") == kept(mnt)
    for number in range(10):
        (tmp_path / str(number)).write_bytes(b"x" * 50_000)
    (fresh.point / "small").mkdir()
    for account in (["/small"], ["--user", os.getuid()]):
        used = json.loads(fresh.run("quota", "get", *account, "--state", fresh.state, "-o", "json"))["used_bytes"]
        before = len(os.listdir(fresh.point / "small"))
        fresh.run("quota", "set", *account, "--size", used + 120_000, "--state", fresh.state)
        done = shoal("sync", tmp_path, fresh.point / "small")
        assert (done.returncode, "quota" in done.stderr) == (1, True)
        assert [path.stat().st_size for path in (fresh.point / "small").iterdir()] == [50_000] * (before + 2)
        fresh.run("quota", "remove", *account, "--state", fresh.state)
    fresh.fsck()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_ordinary_user_syncs_and_publishes_through_the_mount(mnt, monkeypatch):
    monkeypatch.setenv("HOME", "/nonexistent")
    os.chown(mnt, NOBODY, NOBODY)
    for command in ("sync", "publish"):
        assert main([command, "--help"]) == 0  # the user may be unable to import from this checkout

    def work():
        arguments = ["sync", str(make(mnt / "source")), str(mnt / "copy"), "--delete"]
        codes = [main(arguments)]
        (mnt / "source/a/b").chmod(0o700)
        shutil.move(mnt / "source/a/b", mnt / "source/a/moved")
        (mnt / "source/a/moved").chmod(0o500)
        for name in ("v0", "v1"):
            codes += [main(arguments), main(["publish", str(mnt / "copy"), str(mnt / name), "--keep", "1"])]
        return codes

    assert run_as(work) == [0] * 5
    assert sorted(os.listdir(mnt)) == [".publish-lock", "latest", "source", "v1"]
    (mnt / "v1/.publish-manifest").unlink()
    assert kept(mnt / "v1") == kept(mnt / "source")


def test_copies_in_and_out_of_a_cluster_keep_all_access_times(cluster, mnt, tmp_path):
    source, names, long_ago_ns = make(tmp_path / "source"), ("a/inline", "linked", "large"), 10**18
    for name in names:
        os.utime(source / name, ns=(long_ago_ns, long_ago_ns + 1))
    changes(source, mnt / "copy", "--verify")
    changes(mnt / "copy", tmp_path / "back", "--verify")
    cluster.run("clone", mnt / "copy", mnt / "clone")
    found = [(top / name).stat().st_atime_ns for top in (source, tmp_path / "back") for name in names]
    with shoalfs.connect(str(mnt)) as client:  # the mount may have cached older times
        found += [client.stat(f"/{top}/{name}").atime_ns for top in ("copy", "clone") for name in names]
    assert found == [long_ago_ns] * 12


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_ordinary_user_copies_files_of_another_in_parts(mnt, monkeypatch):
    monkeypatch.setenv("HOME", "/nonexistent")
    assert main(["sync", "--help"]) == 0
    (fill(mnt / "source", *(f"d/{number}" for number in range(10))) / "d").chmod(0o555)
    os.chown(mnt, NOBODY, NOBODY)
    arguments = ["sync", str(mnt / "source"), str(mnt / "copy")]
    assert run_as(lambda: [main([*arguments, "--part", part]) for part in ("1/2", "2/2")]) == [0, 0]
    assert files(mnt / "copy") == files(mnt / "source")
    assert (run_as(lambda: main(arguments)), (mnt / "copy/d").stat().st_mode) == (0, 0o40555)


def chunks_of(cluster, path):
    with shoalfs.connect(state=str(cluster.state)) as client:
        request = m.GetExtents(client.stat(f"/{path.relative_to(cluster.point)}").ino, 0, 1 << 40, 100)
        found = run_with(client, lambda files: files.shared.metadata.read(m.GET_EXTENTS, request)).body.extents
    assert found
    return [extent.chunk for extent in found]


def check_clone(cluster, mnt):
    source, copy = mnt / "source", mnt / "copy"
    assert sorted(os.listdir(mnt)) == ["copy", "source"]
    assert kept(copy) == kept(source)
    assert (copy.stat().st_mode, copy.stat().st_mtime_ns) == (source.stat().st_mode, source.stat().st_mtime_ns)
    for name in ("large", "linked"):
        assert chunks_of(cluster, copy / name) == chunks_of(cluster, source / name)
    assert (copy / "hole").stat().st_blocks == 0


def test_clone_shares_chunks_appears_whole_and_is_independent(cluster, mnt):
    source = make(mnt / "source")
    os.truncate(source / ("n" * 200), 100_000)
    os.mknod(source / "device", stat.S_IFCHR)
    failed = shoal("clone", source, mnt / "copy")
    assert (failed.returncode, "failed: device" in failed.stderr, (mnt / "copy").exists()) == (1, True, False)
    for name in ("device", "none"):
        (source / name).unlink()
    with open(source / "large", "ab", buffering=0) as large, open(source / "new", "wb", buffering=0) as new:
        for file in (large, new):
            file.write(b"not committed yet" * 5_000)
        cluster.run("clone", f"shoal://{mnt.name}/source", f"shoal://{mnt.name}/copy", "--state", cluster.state)
    check_clone(cluster, mnt)
    before = kept(mnt / "copy")
    with open(source / "large", "r+b") as file:
        file.write(b"changed")
    for copy, refusal in ((mnt / "copy", "it exists"), (source / "a/in", "inside of the source"), ("/tmp/x", "mount")):
        assert refusal in shoal("clone", source, copy).stderr
    assert kept(mnt / "copy") == before
    cluster.fsck()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_ordinary_user_clones_a_read_only_directory(cluster, mnt, monkeypatch):
    monkeypatch.setenv("HOME", "/nonexistent")
    os.chown(mnt, NOBODY, NOBODY)
    assert main(["clone", "--help"]) == 0  # the user may be unable to import from this checkout

    def work():
        os.truncate(make(mnt / "source") / ("n" * 200), 100_000)
        (mnt / "source").chmod(0o550)
        return main(["clone", str(mnt / "source"), str(mnt / "copy")])

    assert run_as(work) == 0
    check_clone(cluster, mnt)


def test_symlinks_in_a_cluster_are_reported_or_followed(cluster, mnt, tmp_path):
    make(mnt / "blobs")
    (source := mnt / "snapshot").mkdir(0o700)
    (source / "model").symlink_to("../blobs/large")
    (source / "data").symlink_to(mnt / "blobs/a/b")
    assert "warning: data and 1 more: symlinks lead" in shoal("sync", source, tmp_path).stderr
    for name, to in {"dangling": "nowhere", "loop": ".", "copy": "../copy"}.items():
        (source / name).symlink_to(to)
    for named in (f"shoal://{mnt.name}/snapshot", source):
        done = shoal("sync", "-L", named, mnt / "copy", "--state", cluster.state, "-o", "json")
        assert sorted(one["path"] for one in json.loads(done.stdout)["failures"]) == ["copy", "dangling", "loop"]
        assert kept(mnt / "copy")[b"./model"] == kept(mnt / "blobs")[b"./large"]
        assert (mnt / "copy/data/chunk").read_bytes() == (mnt / "blobs/linked").read_bytes()
        assert (mnt / "copy").stat().st_mode == 0o40700


def test_corrected_shard_arrives_and_is_exported_in_order(cluster, mnt, tmp_path):
    shard = {f"{at}.{kind}": data for at in range(4) for kind, data in (("cls", b"3"), ("jpg", b"%d" % at * 5_000_000))}
    for corrected, copied in (({}, 8), ({"1.cls": b"7", "2.jpg": shard["2.jpg"][:-1] + b"!"}, 2)):
        shard |= corrected
        (tmp_path / "in.tar").write_bytes(packed(*shard.items()))
        assert changes(tmp_path / "in.tar", mnt / "files") == (copied, 0, 0)
    assert {path.name: path.read_bytes() for path in (mnt / "files").iterdir()} == shard
    for verb, name in (("create", "in.tar"), ("export", "out.tar")):
        cluster.run("dataset", verb, f"/{mnt.name}/set:v1", tmp_path / name, "--state", cluster.state)
    with tarfile.open(tmp_path / "out.tar") as archive:
        assert archive.getnames() == list(shard)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize("uid", [0, NOBODY])
def test_copies_open_to_no_user_to_whom_the_source_was_closed(cluster, mnt, monkeypatch, uid):
    """Neither by the default ACL of their place, nor by the group of the user who copies."""
    monkeypatch.setenv("HOME", "/nonexistent")
    assert main(["sync", "--help"]) == 0
    script = f"""mkdir -p source/closed shared; cd source; echo 1 | tee small revoked foreign closed/file >open
        head -c 2000000 /dev/zero >large; chown -R {uid}:42000 . ../shared; chgrp 44000 foreign
        chmod 640 small large revoked foreign; chmod 750 closed; setfacl -m u:43000:r revoked
        setfacl -dm u:43000:rwx . ../shared"""
    subprocess.run(["bash", "-ec", script], cwd=mnt, check=True)
    source, copies = mnt / "source", [mnt / "shared/synced", mnt / "shared/cloned"]

    def copy(command, target):
        assert run_as(lambda: main([command, str(source), str(target)]), uid, 45_000, [42_000]) == 0

    def readable(top, uid, gid):
        names = ("small", "large", "revoked", "foreign", "closed/file", "open")
        return run_as(lambda: [name for name in names if os.access(top / name, os.R_OK)], uid, gid)

    copy("sync", copies[0])
    assert readable(copies[0], 43_000, 43_000) == ["revoked", "open"]
    subprocess.run(["setfacl", "-b", source / "revoked"], check=True)
    copy("sync", copies[0])
    copy("clone", copies[1])
    for top in copies:
        assert readable(top, 43_000, 43_000) == readable(top, 43_001, 45_000) == ["open"]
        assert readable(top, 43_001, 42_000) == readable(source, 43_001, 42_000)
    if not uid:
        version, state = f"/{mnt.name}/set:v1", ("--state", cluster.state)
        cluster.run("dataset", "create", version, source, *state)
        for name in ("exported", "exported.tar"):
            cluster.run("dataset", "export", version, mnt / "shared" / name, *state)
            assert not run_as(lambda name=name: os.access(mnt / "shared" / name, os.R_OK), 43_000, 43_000)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize("uid", [0, NOBODY])
def test_private_directory_stays_private_in_a_target_that_exists(mnt, monkeypatch, uid):
    monkeypatch.setenv("HOME", "/nonexistent")
    assert main(["sync", "--help"]) == 0
    script = f"""chmod 755 .; mkdir -p source empty listed used foreign home/copy; chmod 700 source listed home
        echo 1 | tee source/token used/a >home/copy/a; setfacl -m u:43000:rx listed
        chown -R {uid} .; chown 44000 foreign; chmod 777 foreign"""
    subprocess.run(["bash", "-ec", script], cwd=mnt, check=True)
    codes = {"empty": 0, "listed": 0, "home/copy": 0, "used": 2, "foreign": 2 if uid else 0}
    for name, code in codes.items():
        assert run_as(lambda name=name: main(["sync", str(mnt / "source"), str(mnt / name)]), uid, 45_000) == code, name
        assert (mnt / name / "token").exists() == (not code)
        assert not run_as(lambda name=name: os.access(mnt / name / "token", os.R_OK), 43_000, 45_000), name
