"""The metrics that every process has, and the start of its endpoint. Imported only if there is one."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import trio

from shoalfs.base.errors import UserError
from shoalfs.base.metrics import endpoint
from shoalfs.base.metrics.families import Family, counter, gauge, timed
from shoalfs.base.metrics.registry import REGISTRY
from shoalfs.base.metrics.timings import Timings
from shoalfs.process.settings import Settings
from shoalfs.transport.carriers.pem_files import certificates_end
from shoalfs.transport.carriers.tls import TlsPaths, own_certificate_ends
from shoalfs.version import __version__


async def serve(settings: Settings, *, task_status: trio.TaskStatus[int]) -> None:
    """Serve until cancelled. Raises UserError if it cannot listen."""
    REGISTRY.time_for(settings)  # for as long as the process lives
    with REGISTRY.reading(partial(of_process, settings)):
        place, has_ports = settings.metrics, bool(settings.config.net.more_addresses)
        await endpoint.serve(REGISTRY, place.host, place.port, may_be_absent=has_ports, task_status=task_status)


def of_process(settings: Settings) -> Iterator[Family]:
    yield gauge("build_info", "Always 1.", {(settings.role, __version__): 1}, "role", "version")
    yield gauge("config_reload_failed", "1 if the last SIGHUP left the old configuration.", bool(settings.refusal))
    yield from _of_requests("rpc_served", "requests of peers", REGISTRY.served)
    yield from _of_requests("rpc_called", "requests to peers", REGISTRY.called)
    yield from _of_certificates(settings.config.tls.paths)


def _of_requests(name: str, what: str, timings: Timings) -> Iterator[Family]:
    yield from timed(name, what, timings, "method")
    moved = {(method, "received"): timing.received_bytes for method, timing in timings.items()}
    moved |= {(method, "sent"): timing.sent_bytes for method, timing in timings.items()}
    yield counter(f"{name}_bytes", f"Payload of {what} and of their answers.", moved, "method", "direction")


def _of_certificates(paths: TlsPaths | None) -> Iterator[Family]:
    """Metrics of the files as they are now, because the next connection and the next start use these."""
    ends: dict[str, float] = {}
    usable: dict[tuple[()], bool] = {}
    if paths is not None:
        usable[()] = False
        with suppress(UserError):  # `shoal doctor` says why
            # A chain ends with its first link. Several authorities stand in one file while one replaces the other.
            ends["cert"] = min(certificates_end(paths.cert)).timestamp()
            ends["ca"] = max(certificates_end(paths.ca)).timestamp()
            own_certificate_ends(paths)
            usable[()] = True
    yield gauge(
        "certificate_expiry_timestamp_seconds", "When the certificate in a file of [tls] expires.", ends, "file"
    )
    yield gauge("certificate_usable", "1 if the files of [tls] fit together and are valid now.", usable)
