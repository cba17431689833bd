"""Decisions on re-replication, rebalancing and deletion of chunks.

Pure: all of its modules.
"""
