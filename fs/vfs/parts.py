"""Parts: creates and runs the parts of one mount between the request handlers and the metadata session.

The real mount, tests without a kernel, and the simulation use it.
"""

import logging

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import SCAN_CHUNK_BYTES_MAX
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.meta.directory_leases import DirectoryLeases
from shoalfs.fs.meta.entry_leases import EntryLeases
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.partners import ABSENT, Partners
from shoalfs.fs.meta.release_queue import ReleaseQueue
from shoalfs.fs.native.interface import Creates
from shoalfs.fs.vfs.access_times import AccessTimes
from shoalfs.fs.vfs.native_creates import NativeCreates
from shoalfs.fs.vfs.open_files import OpenFiles
from shoalfs.fs.vfs.page_versions import PageVersions
from shoalfs.fs.vfs.scan_prefetch import ScanPrefetch
from shoalfs.fs.vfs.vfs import Vfs

log = logging.getLogger("shoal.fs.parts")


class Parts:
    """``metadata`` must have begun its session. :meth:`run` must be running before the first request. ``notes_reads``:
    whether reads change access times; None: access times are not tracked. ``ordered_names``: changes of names may
    return before they are on disk, unless closes may not. ``creates_locally`` False: all files are created by the
    leader. ``share``: see :class:`~shoalfs.fs.base.memory.Budget`."""

    def __init__(
        self,
        metadata: MetadataCache,
        file_table: FileTable,
        handles: OpenHandles,
        kernel: Kernel,
        *,
        pages: PageVersions | None = None,
        durable_close: bool = False,
        ordered_names: bool = False,
        creates_locally: bool = True,
        native: Creates | None = None,
        chunk_bytes_max: int = SCAN_CHUNK_BYTES_MAX,
        notes_reads: bool | None = None,
        share: float = 1.0,
    ) -> None:
        metadata.cache.share = share
        self._metadata = metadata
        self.cache = metadata.cache
        self._file_table = file_table
        self.releases = ReleaseQueue(metadata)
        self._scans = ScanPrefetch(
            metadata, file_table.fetch_many, file_table.counters, chunk_bytes_max=chunk_bytes_max, share=share
        )
        pages = PageVersions() if pages is None else pages
        access_times = None
        if notes_reads is not None:
            access_times = AccessTimes(metadata, file_table, handles, kernel, notes=notes_reads)
        files = OpenFiles(
            metadata,
            file_table,
            handles,
            self.releases,
            self._scans,
            pages,
            kernel,
            durable_close=durable_close,
            access_times=access_times,
        )
        self.vfs = Vfs(metadata, file_table, files, handles, self._scans, kernel)
        self._scans.serve(files)
        self._native_creates: NativeCreates | None = None
        if native is None or durable_close or not creates_locally:
            self._directories = DirectoryLeases(metadata, self.releases)
        else:
            self._native_creates = NativeCreates(native, metadata, files, file_table, pages, handles)
            self._directories = DirectoryLeases(metadata, self.releases, self._native_creates.grant)
        self._entries = EntryLeases(metadata, handles, self.releases, self._directories)
        metadata.attach(
            Partners(
                files=file_table,
                closes=files.closing,
                releases=self.releases,
                directories=self._directories if creates_locally else ABSENT,
                entries=self._entries,
                native=self._native_creates or ABSENT,
                scans=self._scans,
                is_ordered=ordered_names and creates_locally and not durable_close,
            )
        )

    async def run(self) -> None:
        """Run until cancelled, which ends all background commits. Call :meth:`end` afterwards."""
        parts = (
            self._metadata,
            self._file_table,
            self.releases,
            self._scans,
            self._directories,
            self._entries,
            self.vfs.files.closing,
            self.vfs.listings,
        )
        async with trio.open_nursery() as nursery:
            for part in parts:
                nursery.start_soon(part.run)
            if self._native_creates is not None:
                nursery.start_soon(self._native_creates.run)
            if self.vfs.attributes.access_times is not None:
                nursery.start_soon(self.vfs.attributes.access_times.run)

    def end_native_creates(self) -> None:
        """Take over all files that the native extension has created. It creates no more."""
        if self._native_creates is not None:
            self._native_creates.revoke(None)

    async def end(self) -> None:
        """:meth:`commit_all`, then :meth:`report_all`."""
        await self.commit_all()
        await self.report_all()

    async def commit_all(self) -> list[str]:
        """Commit everything durably, with pending files and steps. Returns what was lost, which is logged too."""
        lost = [f"uncommitted writes are lost: {error}" for error in await self._file_table.flush_all(durable=True)]
        try:
            await self._metadata.creates.commit_these(self._metadata.new_files)
        except ShoalError as error:
            lost.append(f"pending creates are lost: {error}")
        try:
            await self._metadata.creates.commit_steps()
        except ShoalError as error:
            lost.append(f"changes of names are lost: {error}")
        for line in lost:
            log.error("%s", line)
        return lost

    async def report_all(self) -> None:
        """Report access times and closed files. No data depend on that."""
        if self.vfs.attributes.access_times is not None:
            await self.vfs.attributes.access_times.send_all()
        await self.releases.send_all()
