"""The S3 servers that are measured: each with one copy, on the same disk, on loopback, and otherwise as it comes."""

import importlib.util
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import boto3
from bench.open.cluster import PROGRAM, Cluster
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from harness.s3 import swift_server

BUCKET: Final = "bench"
_HOST: Final = "127.0.0.1"
_KEY, _SECRET = "bench", os.urandom(16).hex()
_READY_S: Final = 60


class Server(NamedTuple):
    name: str
    endpoint: str
    access_key: str
    secret_key: str

    def with_bucket(self) -> Any:
        """A client of boto3, once the server stores objects in BUCKET."""
        client = boto3.client(
            "s3",
            endpoint_url=self.endpoint,
            aws_access_key_id=self.access_key,
            aws_secret_access_key=self.secret_key,
            region_name="us-east-1",
            config=Config(s3={"addressing_style": "path"}, signature_version="s3v4", retries={"max_attempts": 0}),
        )
        give_up = time.monotonic() + _READY_S
        while True:
            try:
                if BUCKET not in [bucket["Name"] for bucket in client.list_buckets()["Buckets"]]:
                    client.create_bucket(Bucket=BUCKET)
                client.put_object(Bucket=BUCKET, Key="first", Body=bytes(4096))
                return client
            except (BotoCoreError, ClientError) as error:
                if time.monotonic() > give_up:
                    sys.exit(f"bench: {self.name} stores nothing: {error}")
                time.sleep(0.3)


@contextmanager
def started(cluster: Cluster) -> Iterator[list[Server]]:
    """The gateway, and the others that are installed."""
    with ExitStack() as stack:
        servers = [stack.enter_context(_gateway(cluster))]
        for name, start, is_installed in (
            ("weed", _seaweedfs, shutil.which("weed")),
            ("minio", _minio, shutil.which("minio")),
            ("swift", _swift, importlib.util.find_spec("swift") and shutil.which("memcached")),
        ):
            if is_installed:
                (cluster.local / name).mkdir()
                servers.append(stack.enter_context(start(cluster.local / name)))
            else:
                print(f"NOT MEASURED: {name} is not installed")
        yield servers


@contextmanager
def _process(command: list[object], directory: Path, **environment: str) -> Iterator[None]:
    with open(directory / "server.log", "wb") as log:
        words = [*map(str, command)]
        process = subprocess.Popen(words, cwd=directory, env=os.environ | environment, stdout=log, stderr=log)
    try:
        yield
    finally:
        if process.poll() is not None:
            print((directory / "server.log").read_text(errors="replace")[-2000:], file=sys.stderr)
        process.terminate()
        try:
            process.wait(2)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


@contextmanager
def _gateway(cluster: Cluster) -> Iterator[Server]:
    address = f"{_HOST}:{_free_ports(1)[0]}"
    key = json.loads(cluster.shoal("s3", "key", "create", "--user", "root", "-o", "json"))
    with _process([*PROGRAM, "s3", "serve", "--listen", address, "--state", cluster.state], cluster.local):
        yield Server("shoalfs", f"http://{address}", key["access_key_id"], key["secret_access_key"])


@contextmanager
def _swift(directory: Path) -> Iterator[Server]:
    with swift_server.Swift(directory) as swift:
        yield Server("Swift", swift.endpoint, swift_server.KEY, swift_server.SECRET)


@contextmanager
def _minio(directory: Path) -> Iterator[Server]:
    address = f"{_HOST}:{_free_ports(1)[0]}"
    command = ["minio", "server", "data", "--address", address, "--certs-dir", "certs"]
    quiet = {"MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off", "MINIO_BROWSER": "off", "HOME": str(directory)}
    with _process(command, directory, MINIO_ROOT_USER=_KEY, MINIO_ROOT_PASSWORD=_SECRET, **quiet):
        yield Server("MinIO", f"http://{address}", _KEY, _SECRET)


@contextmanager
def _seaweedfs(directory: Path) -> Iterator[Server]:
    names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    ports = dict(zip(names, _free_ports(len(names)), strict=True))
    command = ["weed", "server", "-s3", "-dir=.", f"-ip={_HOST}", "-master.telemetry=false", "-master.peers=none"]
    command += ["-volume.max=32", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
    command += [f"-{name}={port}" for name, port in ports.items()]
    with _process(command, directory, AWS_ACCESS_KEY_ID=_KEY, AWS_SECRET_ACCESS_KEY=_SECRET):
        yield Server("SeaweedFS", f"http://{_HOST}:{ports['s3.port']}", _KEY, _SECRET)


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((_HOST, 0))).getsockname()[1] for _ in range(count)]
