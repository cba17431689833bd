"""``shoal://`` for fsspec. See docs/python.md."""

from shoalfs.client.adapters.filesystem import ShoalFileSystem

__all__ = ["ShoalFileSystem"]
