"""An S3 gateway of a cluster, started as its users start it, for the programs of others."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.cluster import COMMAND_S, Cluster
from harness.waits import wait_until


@dataclass(frozen=True)
class S3Process:
    """``directory`` has the buckets, as the mount shows them."""

    directory: Path
    endpoint: str
    access_key: str
    secret: str

    @property
    def env(self) -> dict[str, str]:
        """The environment of a program that gets what it needs to know from there, and nothing from this machine."""
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "RCLONE_"))}
        return kept | {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": self.access_key,
            "AWS_SECRET_ACCESS_KEY": self.secret,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_CONFIG_FILE": "/dev/null",
            "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
            "AWS_EC2_METADATA_DISABLED": "true",
        }


@contextmanager
def serving(cluster: Cluster, directory: Path) -> Iterator[S3Process]:
    """Serve a directory of the cluster's mount at a free port."""
    log = cluster.state / "log" / "s3.log"
    command = [sys.executable, "-m", "shoalfs", "s3", "serve", "--listen", "127.0.0.1:0", "--state", cluster.state]
    with open(log, "ab") as output:
        process = subprocess.Popen(
            [*map(str, command), f"/{directory.relative_to(cluster.point)}"],
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:

        def address() -> re.Match[str] | None:
            assert process.poll() is None, log.read_text()
            return re.search(r"serving (http://127\.0\.0\.1:[0-9]+)", log.read_text())

        wait_until(lambda: address() is not None, "the gateway says where it serves")
        found = address()
        assert found is not None
        arguments = ("--user", "0", "--dir", f"/{directory.relative_to(cluster.point)}", "--state", cluster.state)
        key = json.loads(cluster.run("s3", "key", "create", *arguments, "-o", "json"))
        yield S3Process(directory, found[1], key["access_key_id"], key["secret_access_key"])
        process.terminate()
        assert process.wait(COMMAND_S) == 0
    finally:
        process.kill()
        process.wait()
