"""Requests to S3 servers, over one connection in each process. URLs are signed before, and answers are received into
memory that exists, so that little of the client's work counts."""

import http.client
import os
import time
import urllib.parse
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from itertools import product
from statistics import median
from timeit import timeit
from typing import Final

from bench.open.processes import COUNTS, Timed, together
from bench.open.results import Results
from bench.open.servers import BUCKET, Server
from bench.peers.hosts import drop_kernel_caches

OBJECTS: Final = 400
LARGE_MIB: Final = 64


class Bucket:
    def __init__(self, server: Server) -> None:
        self.name = server.name
        self._address = urllib.parse.urlsplit(server.endpoint).netloc
        self._client = server.with_bucket()

    def ask(
        self, method: str, keys: list[str], content: bytes, processes: int, *, cold: bool = False
    ) -> tuple[float, list[float]]:
        """The seconds that all requests took, and those of each, sorted."""
        sign = partial(self._client.generate_presigned_url, f"{method.lower()}_object")
        targets = [sign({"Bucket": BUCKET, "Key": key}).partition(self._address)[2] for key in keys]
        works = [partial(self._send, method, targets[number::processes], content) for number in range(processes)]
        took_s, each = together(works, drop_kernel_caches if cold else os.sync)
        return took_s, sorted(one for some in each for one in some)

    def by_boto3(self, prefix: str, content: bytes) -> dict[str, float]:
        """The median seconds to PUT a new object and to GET it, as most programs do: with the client's own work."""
        calls = {
            "PUT": lambda key: self._client.put_object(Bucket=BUCKET, Key=key, Body=content),
            "GET": lambda key: self._client.get_object(Bucket=BUCKET, Key=key)["Body"].read(),
        }
        keys = [f"{prefix}/{number}" for number in range(OBJECTS // 2)]
        return {method: median(timeit(partial(call, key), number=1) for key in keys) for method, call in calls.items()}

    def _send(self, method: str, targets: list[str], content: bytes, timed: Timed) -> list[float]:
        took_s = []
        received = bytearray(len(content) if method == "GET" else 1)
        with closing(http.client.HTTPConnection(self._address, timeout=60)) as connection, timed():
            connection.connect()
            for target in targets:
                began = time.monotonic()
                connection.request(method, target, content if method == "PUT" else None)
                with connection.getresponse() as answer:
                    assert answer.status == 200, (self.name, answer.status, answer.read(500))
                    size_bytes = answer.readinto(received)
                took_s.append(time.monotonic() - began)
                assert method == "PUT" or size_bytes == len(content)
        assert method == "PUT" or received == content
        return took_s


def measure(servers: Sequence[Server], rounds: int, results: Results) -> None:
    buckets = [Bucket(server) for server in servers]
    small, large = os.urandom(4096), os.urandom(LARGE_MIB << 20)
    small_keys = [f"small/{number}" for number in range(OBJECTS)]
    for bucket in buckets:
        bucket.ask("PUT", small_keys, small, 1)  # SeaweedFS fails PUTs that come together just after its start
    for turn in range(rounds):
        for kib, bucket in product((4, 110), buckets):
            for method, took_s in bucket.by_boto3(f"boto3/{turn}-{kib}", large[: kib << 10]).items():
                results.add(f"{method} {kib} KiB with boto3, p50", bucket.name, "ms", took_s * 1000)
        for processes, by in COUNTS.items():
            keys = [f"large/{number}" for number in range(processes)]
            for bucket in buckets:
                bucket.ask("GET", small_keys, small, processes)  # the kernel's caches may have been dropped
                _, each_s = bucket.ask("GET", small_keys, small, processes)
                for percent in (50, 99):
                    took_ms = each_s[OBJECTS * percent // 100] * 1000
                    results.add(f"GET 4 KiB, p{percent}, {by}", bucket.name, "ms", took_ms)
                for method, when in (("PUT", ""), ("GET", " after the PUT"), ("GET", " again")):
                    took_s, _ = bucket.ask(method, keys, large, processes)
                    what = f"{method} {LARGE_MIB} MiB{when}, {by}"
                    results.add(what, bucket.name, "MiB/s", processes * LARGE_MIB / took_s)
                bucket.ask("PUT", keys, large, processes)  # new objects are in no server's own cache
                took_s, _ = bucket.ask("GET", keys, large, processes, cold=True)
                results.add(f"GET {LARGE_MIB} MiB cold, {by}", bucket.name, "MiB/s", processes * LARGE_MIB / took_s)
