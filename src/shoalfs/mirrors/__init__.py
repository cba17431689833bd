"""Keeps a copy of a directory at another cluster, in passes from snapshot to snapshot (docs/internals/mirrors.md)."""
