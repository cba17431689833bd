"""Core: the objects of one mount that all its upper parts work on."""

from collections.abc import Callable
from dataclasses import dataclass

from shoalfs.base.ids import InodeId
from shoalfs.fs.base.interfaces import Kernel
from shoalfs.fs.base.settings import MountSettings
from shoalfs.fs.data.file_table import FileTable
from shoalfs.fs.meta.changing_files import ChangingFiles
from shoalfs.fs.meta.fetched_files import FetchedFiles
from shoalfs.fs.meta.lease_table import LeaseCache
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.fs.meta.open_handles import OpenHandles
from shoalfs.fs.meta.page_versions import PageVersions
from shoalfs.fs.meta.release_queue import ReleaseQueue
from shoalfs.fs.meta.step_records import StepRecords
from shoalfs.mds.client.session import MdsClient


@dataclass(frozen=True, slots=True)
class Core:
    """The parts of a mount that all its upper layers work on.

    ``metadata`` sends requests through ``session``, and keeps what is leased in ``cache``.
    """

    settings: MountSettings
    session: MdsClient
    cache: LeaseCache
    metadata: MetadataCache
    files: FileTable
    handles: OpenHandles
    releases: ReleaseQueue
    pages: PageVersions
    kernel: Kernel
    fetched: FetchedFiles
    changing: ChangingFiles
    records: StepRecords
    drain: Callable[[InodeId | None], None]  # :meth:`PendingChanges.drain`
