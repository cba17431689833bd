"""The C that all native extensions share, how they are built and loaded, and the jobs of native threads."""
