"""The C that all native extensions share, and how they are built and loaded."""
