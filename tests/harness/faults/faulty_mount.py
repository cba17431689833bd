"""``python faulty_mount.py DIRECTORY ARGUMENT...``: as ``shoal ARGUMENT...``, with faults that can be switched on.

While there is a file in DIRECTORY with the name of a function below, that function raises what a fault of ours would.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from shoalfs.__main__ import main
from shoalfs.fs.chunks.chunk_writer import ChunkWriter
from shoalfs.fs.data import writeback
from shoalfs.fs.data.committer import Committer
from shoalfs.fs.data.dirty_ranges import DirtyRanges
from shoalfs.fs.data.extent_fetcher import ExtentFetcher
from shoalfs.fs.fuse.handlers import Operations
from shoalfs.fs.fuse.raw_handlers import NativeOps
from shoalfs.fs.fuse.readdirplus import DirectoryPages
from shoalfs.fs.pending.closing.file_changes import FileChanges
from shoalfs.fs.vfs.directory_stream import Listing
from shoalfs.fs.vfs.vfs import Vfs

PLACES = {
    "lookup": (Vfs, "lookup_or_none"),  # a handler that pyfuse3 calls
    "packing": (Operations, "_packed"),  # after the answer has come
    "listing": (DirectoryPages, "after"),  # a handler that the native extension calls
    "burst": (DirectoryPages, "first_from_memory"),  # the ordinary handler answers then
    "taking": (NativeOps, "_who"),  # the same, before anything is asked
    "page": (Listing, "_request"),  # in the background, and in front
    "adopting": (FileChanges, "_fill"),  # taking over from the native extension
    "noting": (DirtyRanges, "_write_in_window"),  # half-way through keeping track
    "gathered": (DirtyRanges, "_add"),  # the same, of writes that have returned
    "committing": (Committer, "_commit_backlog"),  # by a close, an fsync, or in the background
    "closing": (ChunkWriter, "store_many"),  # many files at a time
    "extents": (ExtentFetcher, "committed"),  # a read, and readahead
}


def switchable(switch: Path, function: Callable[..., Any]) -> Callable[..., Any]:
    fault = type(f"Fault_{switch.name}", (AssertionError,), {})  # faults of one kind and place are logged once a minute

    def call(*arguments: Any, **options: Any) -> Any:
        if switch.exists():
            raise fault(f"switched on: {switch.name}")
        return function(*arguments, **options)

    return call


if __name__ == "__main__":
    for name, (owner, attribute) in PLACES.items():
        setattr(owner, attribute, switchable(Path(sys.argv[1], name), getattr(owner, attribute)))
    writeback._PERIOD_S = 3_600.0  # no test depends on being quicker than write-back
    sys.exit(main(sys.argv[2:]))
