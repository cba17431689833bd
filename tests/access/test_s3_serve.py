"""The commands of the S3 gateway, on a cluster that `shoal up` starts with one."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from datetime import datetime, timedelta

import boto3
import pytest
import trustme
from botocore.config import Config
from botocore.exceptions import ClientError

from harness.cluster import Cluster, require_fuse, shoal
from harness.daemons.scraping import own_host
from harness.waits import wait_until
from shoalfs.host import processes

HOST, PORT = own_host(), 19_780  # below those that the kernel gives out


@pytest.fixture(scope="module")
def with_gateway():
    require_fuse()
    with Cluster("--nodes", "1", "--s3-listen", f"{HOST}:{PORT}") as cluster:
        yield cluster


@pytest.fixture
def cluster(with_gateway):
    """Running, whichever test was the last."""
    with_gateway.up()
    return with_gateway


def client(key: dict[str, str], url: str, **more: object):
    return boto3.client(
        "s3",
        endpoint_url=url,
        aws_access_key_id=key["access_key_id"],
        aws_secret_access_key=key["secret_access_key"],
        region_name="us-east-1",
        config=Config(retries={"max_attempts": 0}, proxies={}),
        **more,
    )


@pytest.mark.essential
def test_buckets_are_directories_of_the_mount(cluster):
    options = ("--user", "root", "--life", "12h", "-o", "json", "--state", cluster.state)
    key = json.loads(cluster.run("s3", "key", "create", *options))
    assert datetime.fromisoformat(key["expires"]) - datetime.fromisoformat(key["created"]) == timedelta(hours=12)
    assert key["expires"] in cluster.run("s3", "key", "list", "--dir", cluster.point)
    s3 = client(key, f"http://{HOST}:{PORT}")
    s3.create_bucket(Bucket="data")
    s3.put_object(Bucket="data", Key="a/b", Body=b"by S3")
    assert (cluster.point / "data/a/b").read_bytes() == b"by S3"
    with pytest.raises(ClientError, match="PreconditionFailed"):
        s3.delete_object(Bucket="data", Key="a/b", IfMatchSize=4)
    assert (cluster.point / "data/a/b").stat().st_mode & 0o777 == 0o644
    (cluster.point / "data/a/b").write_bytes(b"by the mount")
    assert s3.get_object(Bucket="data", Key="a/b")["Body"].read() == b"by the mount"
    assert key["access_key_id"] in cluster.run("s3", "key", "list", "--dir", cluster.point)
    assert key["secret_access_key"].encode() not in b"".join(
        file.read_bytes() for file in (cluster.point / ".shoal-s3/keys").iterdir()
    )
    cluster.run("s3", "key", "revoke", key["access_key_id"], "--state", cluster.state)
    with pytest.raises(ClientError, match="InvalidAccessKeyId"):
        s3.list_buckets()


def test_up_leaves_a_running_gateway_alone_and_status_shows_it(cluster):
    (before,) = [record for record in cluster.records() if record.kind == "s3"]
    cluster.up()
    assert before in cluster.records()
    assert f":{before.process.pid}:s3" in cluster.run("session", "list", "--state", cluster.state)
    answer = shoal("up", cluster.point, "--state", cluster.state, "-d", "--s3-listen", f"{HOST}:{PORT + 1}")
    assert answer.returncode == 2
    assert f"{HOST}:{PORT}" in answer.stderr


def test_up_starts_a_gateway_again_that_was_killed(cluster):
    (record,) = [record for record in cluster.records() if record.kind == "s3"]
    os.kill(record.process.pid, signal.SIGKILL)
    wait_until(lambda: not processes.is_running(record.process), "the gateway has ended")
    cluster.run("up", cluster.point, "--state", cluster.state, "-d")
    socket.create_connection((HOST, PORT)).close()


def test_another_gateway_serves_a_directory_of_a_mount_with_tls(cluster, tmp_path):
    port = PORT + 1
    (cluster.point / "part/data").mkdir(parents=True)
    authority = trustme.CA()
    issued = authority.issue_cert(HOST)
    authority.cert_pem.write_to_path(tmp_path / "ca")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "cert")
    issued.private_key_pem.write_to_path(tmp_path / "key")
    secret = ("--secret-file", str(tmp_path / "master"))
    directory = str(cluster.point / "part")
    made = cluster.run("s3", "key", "create", "--user", "root", "--dir", directory, *secret, "-o", "json")
    arguments = [
        "--listen",
        f"{HOST}:{port}",
        *secret,
        "--tls-cert",
        tmp_path / "cert",
        "--tls-key",
        tmp_path / "key",
    ]
    with open(tmp_path / "log", "wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "shoalfs", "s3", "serve", directory, *arguments], stdout=log, stderr=log
        )
    try:
        wait_until(lambda: b"serving https" in (tmp_path / "log").read_bytes(), "the gateway serves")
        s3 = client(json.loads(made), f"https://{HOST}:{port}", verify=str(tmp_path / "ca"))
        data = os.urandom(3_000_000)
        s3.put_object(Bucket="data", Key="a", Body=data)  # in chunks, with a trailer
        assert (cluster.point / "part/data/a").read_bytes() == data
        assert s3.get_object(Bucket="data", Key="a")["Body"].read() == data
    finally:
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0, (tmp_path / "log").read_text()
    assert f":{process.pid}:s3" not in cluster.run("session", "list", "--state", cluster.state)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["serve", "--listen", "9000"], "--listen"),
        (["serve", "--tls-cert", "a"], "--tls-key"),
        (["key", "create", "--user", "nobody-has-this-name"], "--user"),
        (["key", "create", "--user", "root", "--bucket", "a/b"], "--bucket"),
        (["key", "create", "--user", "root", "--life", "0s"], "--life"),
        (["key", "create", "--user", "root", "--life", "4000000d"], "at most"),
        (["key", "revoke", "NONE"], "shoal s3 key list"),
    ],
)
def test_mistakes_are_one_line(cluster, arguments, said):
    answer = shoal("s3", *arguments, "--state", cluster.state)
    assert answer.returncode == 2, answer.stderr
    assert said in answer.stderr
    assert answer.stderr.count("\n") == 1


def test_the_gateway_goes_on_when_the_cluster_comes_back(cluster):
    key = json.loads(cluster.run("s3", "key", "create", "--user", "root", "-o", "json", "--state", cluster.state))
    s3 = client(key, f"http://{HOST}:{PORT}")
    s3.create_bucket(Bucket="kept")
    s3.put_object(Bucket="kept", Key="a", Body=b"1")
    (record,) = [record for record in cluster.records() if record.kind == "mds"]
    os.kill(record.process.pid, signal.SIGKILL)
    wait_until(lambda: not processes.is_running(record.process), "the metadata node has ended")
    cluster.run("up", cluster.point, "--state", cluster.state, "-d")
    s3.put_object(Bucket="kept", Key="b", Body=b"2")
    assert [s3.get_object(Bucket="kept", Key=name)["Body"].read() for name in "ab"] == [b"1", b"2"]


def test_an_address_that_is_taken_is_named(cluster):
    answer = shoal("s3", "serve", "--listen", f"{HOST}:{PORT}", "--state", cluster.state)
    assert answer.returncode == 2
    assert f"--listen {HOST}:{PORT}: Address already in use" in answer.stderr


def test_down_ends_the_gateway(cluster):
    cluster.run("down", "--state", cluster.state)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((HOST, PORT))


@pytest.mark.release
def test_access_key_is_a_job_and_can_be_limited(cluster):
    state, data = ("--state", cluster.state), os.urandom(3 << 20)
    key = json.loads(cluster.run("s3", "key", "create", "--user", "root", "-o", "json", *state))
    s3, name = client(key, f"http://{HOST}:{PORT}"), f"s3:{key['access_key_id']}"

    def counts():
        rows = json.loads(cluster.run("top", "--jobs", "--json", *state))["jobs"]
        return [
            [row[key] for key in ("calls", "changes", "read_bytes", "written_bytes")]
            for row in rows
            if row["job"] == name
        ]

    cluster.run("limit", "set", name, "--bytes", "2MiB", "--changes", "20", *state)
    s3.create_bucket(Bucket="limited")
    wait_until(counts, "the gateway has reported, and so knows the limit")
    began_s = time.monotonic()
    s3.put_object(Bucket="limited", Key="a", Body=data)
    assert s3.get_object(Bucket="limited", Key="a")["Body"].read() == data
    assert time.monotonic() - began_s > 2
    wait_until(lambda: counts() == [[3, 2, len(data), len(data)]], "all is counted")
    keys, began_s = [{"Key": key} for key in ("a", *map(str, range(29)))], time.monotonic()
    assert s3.delete_objects(Bucket="limited", Delete={"Objects": keys})["Deleted"] == keys
    assert time.monotonic() - began_s > 1
    wait_until(lambda: counts()[0][:2] == [4, 32], "each removal is a change")
    assert not s3.list_objects_v2(Bucket="limited")["KeyCount"]
