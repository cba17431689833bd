"""`shoal sync` with a real S3 server."""

import json
import os
import random
import sys

import boto3
import pytest
from botocore.config import Config

from harness.cluster import shoal
from harness.commands import start_server
from harness.s3.swift_server import BUCKET, KEY, SECRET, Swift
from harness.waits import wait_until
from harness.workloads.varied_tree import kept, make


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """A client of boto3, and the options of `shoal sync`."""
    credentials = tmp_path_factory.mktemp("keys") / "credentials"
    credentials.write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
    with Swift(tmp_path_factory.mktemp("swift")) as swift:
        keys = {"aws_access_key_id": KEY, "aws_secret_access_key": SECRET, "config": Config(defaults_mode="legacy")}
        client = boto3.client("s3", endpoint_url=swift.endpoint, region_name="us-east-1", **keys)
        yield client, ("--endpoint", swift.endpoint, "--region", "us-east-1", "--credentials-file", credentials)
        client.close()


def synced(*arguments):
    done = shoal("sync", *arguments, "-o", "json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def killed(arguments, has_begun, log):
    """At this rate the largest file would take minutes."""
    process = start_server([sys.executable, "-m", "shoalfs", "sync", *arguments, "--rate", "150KiB"], log)
    try:
        wait_until(has_begun, "files arrive", 120.0)
        assert process.poll() is None, log.read_text()
    finally:
        process.kill()
        process.wait()


@pytest.mark.release
def test_sync_that_is_killed_and_repeated_ends_with_equal_trees(store, there, tmp_path):
    client, options = store
    source, url = make(tmp_path / "source", large_bytes=18_000_000), f"s3://{BUCKET}/year=2026"
    for number in range(70):
        (source / f"a/{number}").write_bytes(random.Random(number).randbytes(number * 10))
    expected = kept(source, by_bucket=True)
    ways = {
        (source, url): lambda: any(
            one["Size"] for one in client.list_objects_v2(Bucket=BUCKET, Prefix="year=2026/").get("Contents", ())
        ),
        (url, there): lambda: any(name.isdigit() for _, _, names in os.walk(there) for name in names),
    }
    for way, has_begun in ways.items():
        killed((*way, *options), has_begun, tmp_path / "log")
        resumed = synced(*way, *options)
        assert 0 < resumed["unchanged"] == len(expected) - resumed["copied"] < len(expected)
    assert kept(there, by_bucket=True) == expected
    assert ((there / "a/b").stat().st_mode, (there / "a/b/empty").is_dir()) == (0o40550, True)
    assert client.get_object(Bucket=BUCKET, Key="year=2026/ü +%20#?[*].txt")["ContentLength"] == 3
    (there / "large").unlink()
    last = synced(there, url, *options, "--delete")
    assert (last["copied"], last["deleted"]) == (0, 1)


def test_objects_of_other_programs_are_copied_once_and_keys_that_lead_outside_are_refused(store, there):
    client, options = store
    for key in ("plain/", "plain/d/", "plain/d/empty", "plain/d/a%2Fb", "plainer/other", "bad/d/../../outside"):
        client.put_object(Bucket=BUCKET, Key=key, Body=b"" if key.endswith(("/", "empty")) else b"x")
    assert [synced(f"s3://{BUCKET}/plain", there, *options)["copied"] for _ in range(2)] == [2, 0]
    for prefix, error in (("bad", "a key has"), ("mistyped", "the source is empty")):
        done = shoal("sync", f"s3://{BUCKET}/{prefix}", there / "d", *options, "--delete")
        assert (done.returncode, error in done.stderr) == (1, True), done.stderr
    assert set(kept(there)) == {b"./d", b"./d/empty", b"./d/a%2Fb"}


def test_data_set_from_a_bucket_follows_its_objects(store, cluster, there):
    client, options = store
    for key, metadata in {"a": {"hdi_isfolder": "true"}, "a/.shoal-directory": {"mode": "40755"}}.items():
        client.put_object(Bucket=BUCKET, Key=f"frozen/{key}", Metadata=metadata)
    for tag, label in (("v1", b"cat"), ("v2", b"dog")):
        client.put_object(Bucket=BUCKET, Key="frozen/a/label", Body=label)
        if tag == "v1":
            client.put_object(Bucket=BUCKET, Key="frozen/large", Body=b"large" * 300_000)
        version = f"/{there.name}/set:{tag}"
        cluster.run("dataset", "create", version, f"s3://{BUCKET}/frozen", *options, "--state", cluster.state)
        cluster.run("dataset", "export", version, there / tag, "--state", cluster.state)
        assert [(there / tag / name).read_bytes() for name in ("a/label", "large")] == [label, b"large" * 300_000]
