"""What each route replaces in the process of a mount. A name that the product no longer has fails the mount.

Both change only what a mount finds worth doing, never what it may do. Give each new shortcut a line in both, and a
counter in `tests/mount/test_mount_routes.py`.
"""

import functools
import math
import os
import pkgutil

NEVER_S = 3_600.0
QUICK_PER_S = 10_000.0


def _returning(value):
    return lambda *_, **__: value


def _returning_later(value):
    async def call(*_, **__):
        return value

    return call


async def _read_nothing(self, spans, **_):
    return [None] * len(spans)


def _replace(name: str, value: object) -> None:
    """``name``: below `shoalfs.fs`, as ``module:attribute``."""
    module, _, path = name.partition(":")
    owner, _, attribute = path.rpartition(".")
    owner = pkgutil.resolve_name(f"shoalfs.fs.{module}:{owner}")
    getattr(owner, attribute)
    setattr(owner, attribute, value)


def _plain() -> dict[str, object]:
    """Python answers each request, and the leader makes each change of names. Bytes stay in memory until the close."""
    offers = ("", "_name", "_single", "_shared", "_attributes", "_listed", "_bare", "_acl", "_pieces")
    settings = pkgutil.resolve_name("shoalfs.fs.base.settings")
    return {
        # Buffered files, steps, early closes, and leases on directories, entries, names and ranges
        "fuse.mount:WAITING_CALLS": math.inf,
        "fuse.mount:MountSettings": functools.partial(settings.MountSettings, deferred_max=settings.Deferred.NOTHING),
        "meta.early_claims:EarlyClaims.is_wanted": _returning(False),
        "data.file_data:FileData.append_in_memory": _returning(False),
        "vfs.write_gathering:WriteGathering._permit": _returning(False),
        "data.chunk_growth:FAST_BYTES_PER_S": math.inf,
        # Answers of the extension, and series
        **{f"native.loader:shim.offer{what}": _returning(False) for what in offers},
        "native.loader:shim.use_threads": _returning(None),
        "fuse.prompt_handlers:PromptOps.answer": _returning(False),
        # Loaded files, readers and prefetches
        "vfs.directory_loader:DirectoryLoader._ask": _returning(False),
        "vfs.directory_loader:DirectoryLoader.expects_opens": False,
        "vfs.tree_walks:_STREAK_MIN": math.inf,
        # The read engine, with local reads; what was just written
        "fuse.native_reads:NativeReads._can_offer": _returning(False),
        "chunks.read_engine:ReadEngine.read": _read_nothing,
        "chunks.read_engine:ReadEngine.fill": _returning_later(False),
        "fuse.written_pages:WrittenPages.keep": _returning_later(None),
    }


def _fast() -> dict[str, object]:
    """Each program counts as quick, and one call as a habit. Timers still commit, and release what is idle."""
    os.environ[pkgutil.resolve_name("shoalfs.fs.vfs.cache_check:SWITCH")] = "1"
    use_threads = pkgutil.resolve_name("shoalfs.fs.native.loader:shim.use_threads")
    return {
        # Bursts, leases on directories, and looks
        "fuse.mount:WAITING_CALLS": 0,
        "pending.ownership.directory_leases:DirectoryLeases.changes_per_s": _returning(QUICK_PER_S),
        "pending.ownership.directory_leases:DirectoryLeases.is_busy": lambda self, directory: directory in self._own,
        "pending.ownership.directory_leases:_MADE": 1,
        "pending.ownership.directory_leases:_WITHIN_S": NEVER_S,
        "pending.ownership.directory_leases:_AGAIN_S": 0.0,
        # Sweeps, leases ahead of a removal, claims with a lookup, strides
        "pending.ownership.sibling_leases:REQUESTED_MIN": 1,
        "pending.ownership.predictions:REFUSALS_MIN": 1,
        "pending.ownership.predictions:PAUSE_S": NEVER_S,
        "pending.ownership.predictions:_TREE_PAUSE_S": NEVER_S,
        "pending.ownership.predictions:_SEQUENTIAL_WRITES": 1,
        "meta.early_claims:EarlyClaims.is_wanted": _returning(True),
        "data.chunk_growth:FAST_BYTES_PER_S": 0,
        # The extension's threads, and its READs
        "native.loader:shim.use_threads": lambda count: use_threads(count, 1),
        "fuse.native_reads:_REFUSED_S": 0.0,
        # Loaded files, readers and prefetches
        "vfs.directory_loader:DirectoryLoader.expects_opens": True,
        "vfs.loaded_files:LoadedFiles.FIRST_MISSES": 1,
        "meta.reader_leases:FEW_ENTRIES": 0,
        "vfs.scan_misses:_BRANCHES": 2,
        "vfs.scan_misses:_FORGET_S": NEVER_S,
        "vfs.tree_walks:_STREAK_MIN": 2,
        "vfs.tree_walks:_PAUSE_S": NEVER_S,
    }


def force(route: str) -> None:
    for name, value in {"plain": _plain, "fast": _fast}[route]().items():
        _replace(name, value)
