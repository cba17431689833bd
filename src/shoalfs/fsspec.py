"""``shoal://`` for fsspec. See docs/guide/python.md."""

from shoalfs.client.adapters.filesystem import ShoalFileSystem
from shoalfs.client.adapters.frozen_filesystem import FrozenFileSystem

__all__ = ["FrozenFileSystem", "ShoalFileSystem"]
