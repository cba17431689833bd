"""Reads that every metadata node answers from its own store, under the directory leases of clients."""
