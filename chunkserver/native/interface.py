"""The functions of the extension (module.c), and :func:`extension`, which loads it."""

from collections.abc import Callable
from functools import cache
from typing import NewType, Protocol, cast

from shoalfs.transport.native import loading
from shoalfs.transport.native.serving import ConnectionHandle, ServerHandle, Serving, Started

DiskHandle = NewType("DiskHandle", object)


class Extension(Serving, Protocol):
    def open_disk(
        self,
        read_rows: Callable[[bytes, int], bytes | None],
        segments_directory: bytes,
        cluster_id: bytes,
        rows_bytes: int,
        /,
    ) -> DiskHandle:
        """Native threads call ``read_rows`` as `Index.packed_rows`; None declines the request. ``rows_bytes``: for the
        cached rows of all disks together. May wait for the disk. Raises OSError."""

    def drop_rows(self, disk: DiskHandle, keys: bytes, /) -> None:
        """The rows of these joined keys have left the index."""

    def close_disk(self, disk: DiskHandle, /) -> None:
        """End the native threads' access to a disk. This may wait for the disk."""

    def set_target(self, disk: DiskHandle, target: int, /) -> None:
        """Serve the requests for this target from it; 0: none."""

    def longest_s(self, disk: DiskHandle, /) -> float:
        """How long its oldest call has lasted; 0 if there is none."""

    def disk_report(self, disk: DiskHandle, /) -> tuple[int, bytes, bytes]:
        """Return what happened since the last report: chunks read, their timing, and a `struct range` for each
        failure."""

    def set_access(
        self, connection: ConnectionHandle, unlimited: bool, key: bytes, name: str, serials: bytes, /
    ) -> None:
        """Holds for each request that begins afterwards; at first it has none. See permits_new() in permits.h."""

    def start(self) -> Started:
        """Make a native server. Raises OSError."""

    def set_disks(self, server: ServerHandle, disks: list[DiskHandle], /) -> None: ...


@cache
def extension() -> Extension:
    """Load the native extension. Raises UserError."""
    return cast("Extension", loading.load("shoalfs.chunkserver.native._chunk_reads", Extension))
