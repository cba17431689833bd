"""Cold files on a real S3 server: moved, read, and what happens while the server is away."""

import errno
import json
import os
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.cluster import Cluster, require_fuse, shoal
from harness.s3.swift_server import BUCKET, KEY, SECRET, Swift
from harness.waits import wait_until
from harness.workloads.workload import stored_bytes

MIB = 1 << 20


@pytest.fixture(scope="module")
def swift(tmp_path_factory) -> Iterator[Swift]:
    with Swift(tmp_path_factory.mktemp("swift")) as swift:
        yield swift


@pytest.fixture(scope="module")
def tiered(swift: Swift) -> Iterator[Cluster]:
    """A cluster whose pool `cold` is in the bucket."""
    require_fuse()
    with Cluster() as cluster:
        cluster.up()
        credentials = cluster.root / "credentials"
        credentials.write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
        credentials.chmod(0o600)
        cluster.run(
            *("target", "add", "chunkserver-1", cluster.root / "index", "--state", cluster.state),
            *("--object", f"s3://{BUCKET}/shoal", "--endpoint", swift.endpoint, "--region", "us-east-1"),
            *("--credentials-file", credentials),
        )
        cluster.run("pool", "create", "cold", "--replicas", 1, "--media", "object", "--state", cluster.state)
        yield cluster
        cluster.fsck()
        cluster.down()
        holding = subprocess.run(["grep", "-rlF", SECRET, cluster.state], capture_output=True, check=False)
        assert not holding.stdout, "the secret is in no log, no metadata and no configuration"


def target(cluster: Cluster) -> dict:
    told = json.loads(cluster.run("target", "list", "--state", cluster.state, "-o", "json"))
    return next(target for target in told if target["media"] == "object")


def test_files_move_to_s3_and_are_read_from_there(tiered: Cluster):
    data = {f"file-{number}": os.urandom(number * MIB + 5) for number in (1, 9, 30)}
    for name, one in data.items():
        (tiered.point / name).write_bytes(one)
    tiered.run("tier", "move", "-r", tiered.point, "cold", "--state", tiered.state)
    wait_until(lambda: target(tiered)["used_bytes"] > sum(map(len, data.values())), "a heartbeat tells of them")
    point = tiered.mount("reader")
    assert {name: (point / name).read_bytes() for name in data} == data
    with open(point / "file-30", "rb") as file:
        assert os.pread(file.fileno(), 100, 17 * MIB) == data["file-30"][17 * MIB : 17 * MIB + 100]
    tiered.umount("reader")
    tiered.run("fsck", "--deep", "--state", tiered.state)


@pytest.mark.release
def test_without_s3_only_cold_reads_fail_and_within_the_limit(tiered: Cluster, swift: Swift):
    cold, hot = os.urandom(600_000), os.urandom(3 * MIB)
    names = [f"cold/{number}" for number in range(100)]
    (tiered.point / "cold").mkdir()
    for name in [*names, "cold/log"]:
        (tiered.point / name).write_bytes(cold)
    tiered.run("tier", "move", "-r", tiered.point / "cold", "cold", "--state", tiered.state)
    (tiered.point / "hot").write_bytes(hot)
    point = tiered.mount("reader")
    swift.stop()
    with ThreadPoolExecutor(len(names)) as threads:
        readers = [threads.submit((point / name).read_bytes) for name in names]
        time.sleep(3)  # for them to take all that cold reads may take; they are given up after 20 s
        assert (point / "hot").read_bytes() == hot
        (point / "new").write_bytes(hot)
        assert not any(reader.done() for reader in readers), "none of this has waited for the cold reads"
        wait_until(lambda: "cannot be reached" in target(tiered)["failed"], "the reason is shown", 60)
        wait_until(lambda: target(tiered)["state"] == "down", "the leader has acted on that heartbeat")
        with open(point / "cold/log", "ab", buffering=0) as file:
            file.write(b"more")
            os.fsync(file.fileno())
        assert "cannot be reached" in shoal("status", "--state", tiered.state).stdout
        assert {reader.exception(90).errno for reader in readers} == {errno.EIO}
    assert "cannot be reached" in (tiered.state / "log/reader.log").read_text()
    swift.start()
    wait_until(lambda: target(tiered)["state"] == "up", "the target is back by itself", 60)
    assert (point / "cold/log").read_bytes() == cold + b"more"
    tiered.umount("reader")


@pytest.mark.release
def test_a_server_with_an_s3_that_hangs_starts_and_serves_its_disks(tiered: Cluster, swift: Swift):
    hot = os.urandom(3 * MIB)
    (tiered.point / "hot").write_bytes(hot)
    swift.pause(stopped=True)
    try:
        tiered.kill("chunkserver-1")
        tiered.up()

        def disks_are_up() -> bool:
            told = json.loads(tiered.run("target", "list", "--state", tiered.state, "-o", "json"))
            return {one["state"] for one in told if one["media"] != "object"} == {"up"}

        wait_until(disks_are_up, "the disks are up", 60)
        for _ in range(12):  # longer than the leader waits for a heartbeat
            time.sleep(1)
            assert disks_are_up()
        assert stored_bytes(tiered.point / "hot") == hot
    finally:
        swift.pause(stopped=False)
    wait_until(lambda: target(tiered)["state"] == "up", "the target in S3 is back", 60)


def test_wrong_credentials_are_told_with_what_to_do(tiered: Cluster, swift: Swift):
    wrong = tiered.root / "wrong"
    wrong.write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = not-{SECRET}\n")
    done = shoal(
        *("target", "add", "chunkserver-2", tiered.root / "other", "--state", tiered.state),
        *("--object", f"s3://{BUCKET}/other", "--endpoint", swift.endpoint, "--credentials-file", wrong),
    )
    assert done.returncode == 2
    assert "SignatureDoesNotMatch: the credentials are not accepted: check key, secret and region" in done.stderr
    assert SECRET not in done.stderr
    again = shoal(
        *("target", "add", "chunkserver-2", tiered.root / "other", "--state", tiered.state),
        *("--object", f"s3://{BUCKET}/shoal", "--endpoint", swift.endpoint),
        *("--credentials-file", tiered.root / "credentials"),
    )
    assert "is on standby" in again.stderr, "the corrected command does not meet the mistake of the first"
