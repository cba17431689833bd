"""Benchmarks of chunkservers and of the transport."""
