"""Benchmarks of mounts."""
