"""Freeing space for writers, choosing files to compact, and counting what uses a pool."""
