"""What a released version stored opens with this one: everything is found, and everything goes on from there."""

import errno
import json
import os
import shutil
import stat
from contextlib import closing

import pytest

from harness.cluster import Cluster
from harness.daemons import stored
from harness.waits import wait_until
from shoalfs.cli.commands.snapshots.operating import ask
from shoalfs.host import mount_attributes
from shoalfs.host.connection import locate
from shoalfs.mds.messages import Reserved, ScratchStatus, UserRules
from shoalfs.mds.model.history.coverage import all_snapshots, user_rules
from shoalfs.mds.query import scans
from shoalfs.mds.store import keys, records
from shoalfs.mds.store.lmdb_store import LmdbStore

# The session of its killed mount holds up all calls, until it has expired.
MARKS = {"killed-log-16-three-nodes": [pytest.mark.release]}


@pytest.mark.in_ci("47af64e", "killed-log-9", "store-4-log-19", "store-4-log-2?")
@pytest.mark.parametrize("release", [pytest.param(name, marks=MARKS.get(name, [])) for name in stored.releases()])
def test_state_of_release_opens_whole(fresh: Cluster, release: str):
    manifest = stored.unpack(release, fresh.root)
    fresh.up()
    with fresh.unhung():
        stored.assert_holds(manifest, fresh.point)
        fresh.fsck()
        new = fresh.point / "new"
        new.mkdir()
        for name, size_bytes in (("small", 3_000), ("inline", 20_000), ("chunk", 300_000)):
            (new / name).write_bytes(bytes(range(250)) * (size_bytes // 250))
        (fresh.point / "small" / "f06-16000").write_bytes(b"shorter")
        shutil.rmtree(fresh.point / "wide")
        after = stored.describe(fresh.point)
        fresh.fsck()
    fresh.down()
    fresh.up()
    with fresh.unhung():
        stored.assert_holds(after, fresh.point)
        fresh.fsck()
    fresh.down()


@pytest.mark.essential
def test_state_from_before_quotas_is_counted_and_can_be_limited(fresh: Cluster):
    manifest = stored.unpack("47af64e", fresh.root)
    below = [told for name, told in manifest.items() if bytes.fromhex(name).startswith(b"./small/")]
    fresh.up()
    with fresh.unhung():
        (found,) = json.loads(fresh.run("du", fresh.point / "small", "-o", "json"))
        files = [told for told in below if stat.S_ISREG(told["mode"]) and told["nlink"] == 1]  # the other is in /
        assert (found["size_bytes"], found["files"]) == (sum(told["size"] for told in files), len(files))
        fresh.run("quota", "set", "/small", "--size", found["size_bytes"], "--state", fresh.state)
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EDQUOT):
            (fresh.point / "small/deep/more").write_bytes(b"x")
    fresh.down()


def test_stored_quotas_hold(fresh: Cluster):
    stored.unpack("store-4-log-8", fresh.root)
    fresh.up()
    with fresh.unhung():
        rows = json.loads(fresh.run("quota", "list", "--state", fresh.state, "-o", "json"))
        found = [(row["kind"], row["used_files"], row["state"]) for row in rows]
        assert found == [("directory", 32, "full"), ("directory", 29, "grace"), ("user", 1, "ok"), ("group", 1, "ok")]
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EDQUOT):
            (fresh.point / "limited/inner/more").touch()
    fresh.down()


def test_stored_inline_extents_are_still_inline(fresh: Cluster):
    stored.unpack("store-4-log-9", fresh.root)
    fresh.up()
    with fresh.unhung():
        assert json.loads(fresh.run("info", fresh.point / "single/log", "-o", "json"))["places"]["metadata"]
    fresh.down()


def test_stored_cache_still_evicts_and_data_set_is_intact(fresh: Cluster):
    stored.unpack("store-4-log-10", fresh.root)
    fresh.up()
    with fresh.unhung():
        files = len(os.listdir(fresh.point / "cache"))
        (fresh.point / "cache/new").write_bytes(bytes(150_000))
        wait_until(lambda: len(os.listdir(fresh.point / "cache")) < files, "files are evicted")
        assert "scratch directory /scratch" in fresh.run("scratch", "get", fresh.point / "scratch")
        fresh.run("dataset", "verify", "set:v1", "--state", fresh.state)
    fresh.down()


@pytest.mark.release
def test_stored_snapshots_are_read_and_removed(fresh: Cluster):
    stored.unpack("store-4-log-13", fresh.root)
    before = json.loads((stored.COMPAT / "store-4-log-12" / stored.MANIFEST).read_text())
    below = {name: told for name, told in before.items() if bytes.fromhex(name).startswith(b"./single/")}
    fresh.up()
    with fresh.unhung():
        assert below.items() <= stored.describe(fresh.point / ".snapshots/whole").items()
        assert (fresh.point / "small/.snapshots/small/later").read_bytes() == b"between"
        assert fresh.status()["snapshots"]["held_bytes"] > 0
        fresh.run("snapshot", "remove", "small", "whole", "--state", fresh.state)
        wait_until(lambda: not fresh.status()["snapshots"]["removing"], "they are swept")
        assert fresh.status()["snapshots"]["held_bytes"] == 0
        fresh.fsck()
    fresh.down()


def test_a_stored_overdraft_is_still_there(fresh: Cluster):
    stored.unpack("store-4-log-15", fresh.root)
    fresh.up()
    (row,) = json.loads(fresh.run("quota", "list", "--state", fresh.state, "-o", "json"))
    assert (row["used_bytes"], row["limit_bytes"]) == (35_006, 30_010)
    fresh.down()


def test_stored_change_log_and_limits_go_on(fresh: Cluster):
    stored.unpack("store-4-log-16", fresh.root)
    fresh.up()
    with fresh.unhung():
        (fresh.point / "logged/b").chmod(0o600)
        found = [json.loads(line) for line in fresh.run("changes", fresh.point / "logged", "--json").splitlines()]
        assert [one["kind"] for one in found] == ["create", "create", "write", "rename", "permissions", "end"]
    (row,) = json.loads(fresh.run("limit", "list", "--state", fresh.state, "--json"))
    assert (row["name"], row["bytes_per_s"], row["changes_per_s"]) == ("slurm:7", 5 << 20, 9)
    fresh.down()


def test_stored_default_quota_trash_and_networks_go_on(fresh: Cluster):
    stored.unpack("store-4-log-18", fresh.root)
    fresh.up()
    quota = json.loads(fresh.run("quota", "get", "--user", 4242, "--state", fresh.state, "--json"))
    assert (quota["is_default"], quota["soft_limit_bytes"], quota["used_bytes"]) == (True, 10_240, 19_185)
    assert quota["grace_ends_ns"] == 2_114_418_886_359_789_431
    (row,) = json.loads(fresh.run("trash", "list", "shoal://lab", "--state", fresh.state, "--json"))
    assert (row["path"], row["removed_by_uid"]) == ("/lab/removed", 4242)
    assert fresh.status()["cleartext_networks"] == ["192.0.2.0/24"]
    fresh.down()


def test_stored_removals_and_large_attributes_go_on(fresh: Cluster):
    stored.unpack("store-4-log-19", fresh.root)
    fresh.up()
    with fresh.unhung():
        run = fresh.point / "runs/removed"
        fresh.run("trash", "restore", run)
        assert sorted(os.listdir(run)) == ["link", "model"], "the journal was removed earlier"
        assert (run / "link").samefile(fresh.point / "runs/linked")
        (found,) = json.loads(fresh.run("du", fresh.point / "attributes", "-o", "json"))
        assert found["size_bytes"] > 3_000
        fresh.fsck()
    fresh.down()


def test_stored_expiry_goes_on(fresh: Cluster):
    stored.unpack("store-4-log-19-scratch", fresh.root)
    fresh.up()
    with fresh.unhung():
        job = fresh.point / "expiring/17"
        status = mount_attributes.read(str(job), mount_attributes.SCRATCH, ScratchStatus)
        assert (status.expire_ms, status.has_job_quotas) == (30 * 86_400_000, True)
        assert status.since_ns
        fresh.run("trash", "restore", job, "--removal", "expiry")
        assert sorted(os.listdir(job)) == ["clone", "expired", "open"]
        fresh.fsck()
    fresh.down()


def test_stored_paths_of_the_trash_go_on(fresh: Cluster):
    stored.unpack("store-4-log-20", fresh.root)
    fresh.up()
    with fresh.unhung():
        assert (
            json.loads(fresh.run("cluster", "upgrade", "status", "--state", fresh.state, "--json"))["cluster_version"]
            == 17
        )
        for name in ("emptied", "rotating/step-1"):
            fresh.run("trash", "restore", fresh.point / name)
        assert (fresh.point / "emptied/data/train/sample").read_bytes() == b"expired"
        assert (fresh.point / "rotating/step-1/model").read_bytes() == b"1" * 1000
        fresh.fsck()
    fresh.down()


def test_stored_reserved_room_is_read_and_ends_because_its_file_is_closed(fresh: Cluster):
    stored.unpack("store-4-log-20", fresh.root)
    with closing(LmdbStore.open(str(fresh.state / "data/mds-1/store"))) as store, store.read() as txn:
        (ino,) = scans.held(txn, 10)
        reserved = records.INODE.require(txn, keys.inode(ino)).reserved
    assert reserved == Reserved(((0, 2 << 20), (4 << 20, 6 << 20)), (4 << 20) - 40_000)
    fresh.up()

    def used_bytes() -> int:
        return int(json.loads(fresh.run("du", fresh.point / "preallocated", "-o", "json"))[0]["size_bytes"])

    with fresh.unhung():
        wait_until(lambda: used_bytes() == 40_000, "the room is free")
        fresh.fsck()
    fresh.down()


def test_stored_mirrors_and_snapshots_of_users_go_on(fresh: Cluster):
    stored.unpack("store-4-log-20", fresh.root)
    with closing(LmdbStore.open(str(fresh.state / "data/mds-1/store"))) as store, store.read() as txn:
        sent, _, own = all_snapshots(txn)  # read here, because the user's expires
        assert user_rules(txn) == UserRules(2, 366 * 86_400)
    assert (own.name, own.owner, own.charges[0].size_bytes) == ("mine~1000", 1000, 1000)
    fresh.up()

    async def changed(snapshots):
        new = await snapshots.take(b"/mirrored", "later", mirror="another")
        return sorted([item.new_names[0].path async for page in snapshots.differences(sent, new) for item in page])

    with fresh.unhung():
        assert ask(locate(None, None, str(fresh.state)), "mirror", changed) == [b"", b"renamed", b"runs", b"runs/log"]
        rows = json.loads(fresh.run("mirror", "list", "--json", "--state", fresh.state))
        assert sorted((row["path"], row["role"]) for row in rows) == [("/copy", "copy"), ("/mirrored", "source")]
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EROFS):
            (fresh.point / "copy/new").mkdir()
        fresh.run("mirror", "take-over", fresh.point / "copy", "--keep")
        (fresh.point / "copy/new").mkdir()
        fresh.fsck()
    fresh.down()


def test_there_is_a_release_to_compare_with():
    assert "47af64e" in stored.releases()
