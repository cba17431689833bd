"""Programs that speak S3, on a gateway beside a mount of the same cluster."""

import os
import random
import subprocess

import pytest

LARGE = random.Random(8).randbytes(20_000_000)
LONG_AGO_S = 1_700_000_000  # programs compare times to the second, and copy again what seems newer
FILES = {
    "small": b"1",
    "empty": b"",
    "large": LARGE,
    "a directory/with spaces & signs +%.txt": b"2",
    "ä/ö/ü": b"3",
    **{f"many/{n}": b"x" * n for n in range(40)},
}


@pytest.fixture
def tree(tmp_path):
    """A local directory with :data:`FILES`."""
    write(tmp_path / "tree")
    return tmp_path / "tree"


def write(directory):
    for name, data in FILES.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
        os.utime(directory / name, (LONG_AGO_S, LONG_AGO_S))


def read(directory):
    paths = [path for path in directory.rglob("*") if path.is_file()]
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


@pytest.fixture
def run(s3, tmp_path):
    """Runs a command that has to succeed, and returns what it prints."""

    def run(*arguments, **env):
        command = [str(argument) for argument in arguments]
        done = subprocess.run(
            command, env=s3.env | {"HOME": str(tmp_path)} | env, capture_output=True, text=True, timeout=100
        )
        assert done.returncode == 0, f"{' '.join(command)}: {done.returncode}: {done.stdout} {done.stderr}"
        return done.stdout

    return run


@pytest.mark.release
def test_aws_cli(run, s3, bucket, tree, tmp_path):
    def aws(*arguments):
        return run("/usr/bin/aws", "--endpoint-url", s3.endpoint, *arguments)

    url = f"s3://{bucket.name}"
    aws("s3", "sync", tree, f"{url}/t")
    assert read(bucket / "t") == FILES
    assert aws("s3", "sync", tree, f"{url}/t") == "", "nothing has changed"
    (bucket / "t/small").write_bytes(b"changed by the mount")
    aws("s3", "sync", f"{url}/t", tmp_path / "back")
    assert read(tmp_path / "back") == FILES | {"small": b"changed by the mount"}
    assert "PRE many/" in aws("s3", "ls", f"{url}/t/")
    aws("s3", "rm", "--recursive", url)
    assert os.listdir(bucket) == []


def test_rclone_syncs_both_ways(run, s3, bucket, tree, tmp_path):
    remote = {
        "RCLONE_CONFIG": str(tmp_path / "none"),
        "RCLONE_CONFIG_S_TYPE": "s3",
        "RCLONE_CONFIG_S_PROVIDER": "Other",
        "RCLONE_CONFIG_S_ENDPOINT": s3.endpoint,
        "RCLONE_CONFIG_S_ENV_AUTH": "true",
        "RCLONE_CONFIG_S_CHUNK_SIZE": "5M",
        "RCLONE_CONFIG_S_UPLOAD_CUTOFF": "8M",
    }
    there = f"s:{bucket.name}/t"
    run("rclone", "sync", tree, there, **remote)
    assert read(bucket / "t") == FILES
    run("rclone", "check", tree, there, **remote)
    (bucket / "t/many/1").unlink()
    (bucket / "t/new").write_bytes(b"by the mount")
    run("rclone", "sync", there, tree, **remote)
    assert read(tree) == read(bucket / "t")
    assert run("rclone", "sync", "-v", tree, there, "--stats-one-line", **remote).count("Copied") == 0
    run("rclone", "moveto", f"{there}/large", f"{there}/d/large", **remote)
    assert (bucket / "t/d/large").read_bytes() == LARGE
    run("rclone", "purge", there, **remote)
    assert not (bucket / "t").exists()


@pytest.mark.release
def test_s3cmd(run, s3, bucket, tree, tmp_path):
    host = s3.endpoint.removeprefix("http://")
    config = tmp_path / "s3cfg"
    config.write_text(
        f"[default]\naccess_key = {s3.access_key}\nsecret_key = {s3.secret}\nhost_base = {host}\n"
        f"host_bucket = {host}/%(bucket)\nuse_https = False\nmultipart_chunk_size_mb = 5\n"
    )
    url = f"s3://{bucket.name}"
    run("s3cmd", "-c", config, "sync", f"{tree}/", f"{url}/t/")
    assert read(bucket / "t") == FILES
    (bucket / "t/new").write_bytes(b"by the mount")
    run("s3cmd", "-c", config, "sync", f"{url}/t/", f"{tmp_path}/back/")
    assert read(tmp_path / "back") == FILES | {"new": b"by the mount"}
    assert "20000000" in run("s3cmd", "-c", config, "info", f"{url}/t/large")
    run("s3cmd", "-c", config, "del", "--recursive", "--force", f"{url}/")
    assert os.listdir(bucket) == []
