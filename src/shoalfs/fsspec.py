"""``shoal://`` for fsspec. See docs/guide/python.md."""

from shoalfs.adapters.filesystem import ShoalFileSystem
from shoalfs.adapters.frozen_filesystem import FrozenFileSystem

__all__ = ["FrozenFileSystem", "ShoalFileSystem"]
