"""``shoal://`` for fsspec. See docs/guide/python.md."""

from shoalfs.client.adapters.filesystem import ShoalFileSystem

__all__ = ["ShoalFileSystem"]
