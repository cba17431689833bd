"""Definitions that all processes share: errors, ids, limits, checksums, erasure coding."""
