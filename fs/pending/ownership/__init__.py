"""Ownership: the write leases, claims and credits under which a change may return before its commit."""
