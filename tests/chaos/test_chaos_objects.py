"""Cold files in an object store that two chunkservers share: a local directory, by the path that real ones take."""

import json
import os
import shutil
import tomllib
from pathlib import Path

import pytest

from harness.cluster import Cluster, shoal
from harness.waits import wait_until

MIB = 1 << 20


def cold(cluster: Cluster) -> dict:
    """The target in the object store, as the cluster sees it."""
    targets = json.loads(cluster.run("target", "list", "--state", cluster.state, "-o", "json"))
    (found,) = [target for target in targets if target["media"] == "object"]
    return found


def chunks_after_gc(cluster: Cluster) -> int:
    """`gc now` is for what is garbage already, and the chunks of a removed file become that a moment later."""
    cluster.run("gc", "now", "--state", cluster.state)
    return cold(cluster)["chunks"]


def add(cluster: Cluster, node: str) -> str:
    """Returns what it says to people."""
    where, index = f"file://{cluster.root}/bucket", cluster.root / f"index-{node}"
    done = shoal("target", "add", node, index, "--object", where, "--state", cluster.state)
    assert done.returncode == 0, done.stderr
    return done.stderr


def store_cold(cluster: Cluster, files: dict[Path, bytes]) -> None:
    for path, data in files.items():
        path.write_bytes(data)
    cluster.run("pool", "create", "cold", "--replicas", 1, "--media", "object", "--state", cluster.state)
    cluster.run("tier", "move", "-r", cluster.point, "cold", "--state", cluster.state)


def as_others_see(cluster: Cluster, files: dict[Path, bytes], name: str, meanwhile=lambda: None) -> dict[Path, bytes]:
    """The files through a new mount, which has nothing in memory."""
    point = cluster.mount(name)
    try:
        meanwhile()
        return {path: (point / path.name).read_bytes() for path in files}
    finally:
        cluster.umount(name)


def test_cold_files_are_packed_read_checked_and_deleted(cluster: Cluster):
    add(cluster, "chunkserver-1")
    files = {cluster.point / f"file-{number}": os.urandom(number * 700_000) for number in range(1, 12)}
    store_cold(cluster, files)
    objects = [path for path in (cluster.root / "bucket/data").rglob("*") if path.is_file()]
    assert len(objects) == 1, "what is moved together lies together"
    assert as_others_see(cluster, files, "other") == files
    cluster.run("fsck", "--deep", "--state", cluster.state)
    told = cluster.run("node", "counters", "chunkserver-1", "--state", cluster.state, "-o", "json")
    counted = {row["counter"]: row["count"] for row in json.loads(told)}
    assert counted["object_sent_bytes"] > sum(map(len, files.values()))
    for path in files:
        path.unlink()
    wait_until(lambda: chunks_after_gc(cluster) == 0, "the chunks of removed files are deleted", 60)


@pytest.mark.release
def test_reads_go_on_when_another_server_takes_over(cluster: Cluster):
    add(cluster, "chunkserver-1")
    assert "is on standby" in add(cluster, "chunkserver-2")
    files = {cluster.point / f"file-{number}": os.urandom(3 * MIB) for number in range(6)}
    store_cold(cluster, files)
    before = cold(cluster)
    assert (before["node"], before["state"]) == ("chunkserver-1", "up")
    assert as_others_see(cluster, files, "other", meanwhile=lambda: cluster.kill("chunkserver-1")) == files
    assert (cold(cluster)["node"], cold(cluster)["id"]) == ("chunkserver-2", before["id"])
    cluster.up()
    wait_until(lambda: cold(cluster)["state"] == "up", "everything is there", 30)
    assert cold(cluster)["node"] == "chunkserver-2"


@pytest.mark.release
def test_without_its_index_a_target_is_read_anew_and_deletes_again(cluster: Cluster):
    add(cluster, "chunkserver-1")
    files = {cluster.point / f"file-{number}": os.urandom(3 * MIB) for number in range(6)}
    store_cold(cluster, files)
    kept = {path: files[path] for path in list(files)[:4]}
    for path in files.keys() - kept.keys():
        path.unlink()
    wait_until(lambda: chunks_after_gc(cluster) == len(kept), "the chunks of removed files are deleted", 60)
    cluster.kill("chunkserver-1")
    shutil.rmtree(cluster.root / "index-chunkserver-1")
    cluster.up()
    wait_until(lambda: cold(cluster)["chunks"] == len(files), "deletions are lost with the index", 60)
    assert as_others_see(cluster, kept, "other") == kept
    wait_until(lambda: chunks_after_gc(cluster) == len(kept), "the metadata service has them deleted again", 60)


@pytest.mark.release
def test_one_command_makes_a_compressed_tier_whose_orphans_are_found(cluster: Cluster):
    state, bucket = ("--state", cluster.state), cluster.root / "bucket"
    command = ("target", "add", "--object", f"file://{bucket}", *state)
    assert "default is on disks" in shoal(*command, "--pool", "default").stderr
    assert "use zstd" in shoal(*command, "--compression", "zip").stderr
    assert "chunkserver-2 is on standby" in shoal(*command, "--pool", "cold", "--compression", "zstd").stderr
    files = {cluster.point / "text": os.urandom(3 * MIB).hex().encode()}
    (cluster.point / "text").write_bytes(*files.values())
    cluster.run("tier", "move", *files, "cold", *state)
    (bucket / "heads/00000/00000777").write_bytes(b"of an object that was removed")
    (found,) = json.loads(cluster.run("fsck", "--deep", "--json", *state))["buckets"]
    assert (found["objects"], found["orphans"]) == (1, 1)
    assert 3 * MIB < found["stored_bytes"] < 4 * MIB
    assert "orphan-object: target 3: file://" in shoal("fsck", "--grace", 0, *state).stdout
    cluster.run("gc", "now", *state)
    assert not (bucket / "heads/00000/00000777").exists()
    assert as_others_see(cluster, files, "other") == files


@pytest.mark.release
def test_a_bucket_is_copied_scrubbed_and_drained_like_a_disk(cluster: Cluster):
    state, second = ("--state", cluster.state), cluster.root / "second"

    def listed(column: str) -> list[int]:
        targets = json.loads(cluster.run("target", "list", "-o", "json", *state))
        return [target[column] for target in targets if target["media"] == "object"]

    add(cluster, "chunkserver-1")
    files = {cluster.point / f"file-{number}": os.urandom(MIB) for number in range(4)}
    store_cold(cluster, files)
    cluster.run("target", "add", "chunkserver-2", "--object", f"file://{second}", *state)
    cluster.run("pool", "set", "cold", "--replicas", 2, *state)
    wait_until(lambda: listed("chunks") == [4, 4] and not cluster.findings(), "both have all", 60)
    wait_until(lambda: any(second.glob("heads/*/*")), "the copies are in objects", 60)
    min(second.glob("data/*/*")).unlink()
    assert "damaged-replica" in shoal("fsck", "--deep", *state).stdout
    cluster.run("scrub", "start", *state)
    wait_until(lambda: shoal("fsck", "--deep", *state).returncode == 0, "the lost object is made good", 60)
    cluster.run("pool", "set", "cold", "--replicas", 1, *state)
    cluster.run("target", "drain", 3, *state)
    wait_until(lambda: shoal("target", "remove", 3, *state).returncode == 0, "the first is drained", 60)
    assert as_others_see(cluster, files, "other") == files


@pytest.mark.release
def test_cold_files_are_there_after_a_dump_is_restored(cluster: Cluster):
    add(cluster, "chunkserver-1")
    files, config = {cluster.point / "file": os.urandom(MIB)}, cluster.state / "conf/mds-1.toml"
    store_cold(cluster, files)
    cluster.run("dump", cluster.root / "dump", "--state", cluster.state)
    cluster.down()
    shutil.rmtree(tomllib.loads(config.read_text())["mds"]["data_dir"])
    cluster.run("load", cluster.root / "dump", "--config", config)
    cluster.up()
    assert {path: path.read_bytes() for path in files} == files
