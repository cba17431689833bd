"""The cache server of a client machine: chunks on its own disk, and from the caches of its neighbours."""
