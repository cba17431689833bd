"""The table `node_cache`: first and later epochs through the cache on a node's disk, beside a mount without one."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from shoalfs.cli.bench.workloads import read_large

if TYPE_CHECKING:
    from bench.peers.rows import Row

# {home} is a directory of the mount's host.
_AMPLE = "cache={home}/ample,cache_size=64GiB"
_FULL = "cache={home}/full,cache_size=1MiB"
_WAYS = {
    "plain": ("without a cache", ""),
    "first": ("first time", _AMPLE),
    "later": ("later", _AMPLE),
    "full": ("misses of a full cache", _FULL),
}


def rows(write: Row, epoch: Row, save: Row) -> Iterator[tuple[str, Row, str]]:
    """The key, the row and the mount options of each. Each round writes new files, which no cache has."""
    load = save._replace(program=read_large, needs=("save",), is_cold=True)
    yield "write", write, ""
    yield "save", save, ""
    # A chunkserver may cache what is read a second time, so no row that is compared is the first.
    yield "once", load._replace(title="load the checkpoint once"), ""
    for way, (title, options) in _WAYS.items():
        for key, row, what in (("epoch", epoch, "epoch of files of 110 KiB"), ("load", load, "loading a checkpoint")):
            needs = (*row.needs, f"{key}_first") if way == "later" else row.needs
            yield f"{key}_{way}", row._replace(title=f"{what}, {title}", needs=needs), options
