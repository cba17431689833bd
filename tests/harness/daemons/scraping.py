"""Reads the metrics of a process as Prometheus does, with the strict parser of OpenMetrics."""

import http.client
import os
from contextlib import closing

from prometheus_client.openmetrics.parser import text_string_to_metric_families


def own_host() -> str:
    """A loopback address that no other test process uses, so that fixed ports are free."""
    pid = os.getpid()
    return f"127.{100 + (pid >> 16)}.{pid >> 8 & 255}.{pid & 255}"


def get(address: str, path: str, accept: str = "*/*") -> str:
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request("GET", path, headers={"Accept": accept})
        return connection.getresponse().read().decode()


def scrape(address: str) -> list:
    return list(text_string_to_metric_families(get(address, "/metrics", "application/openmetrics-text")))


def value(address: str, name: str, /, **labels: str) -> float | None:
    """The sum of the series with these labels; None if there is none."""
    samples = [sample for family in scrape(address) for sample in family.samples]
    found = [sample.value for sample in samples if sample.name == name and labels.items() <= sample.labels.items()]
    return sum(found) if found else None


MOUNT_METRICS = f"{own_host()}:19770"
"""For the option ``metrics`` of one mount at a time. What that counts no other mount moves."""


def native_answers(op: str) -> float:
    """How many requests of this kind the native extension of that mount has answered."""
    return value(MOUNT_METRICS, "shoal_mount_native_answers_total", op=op)
