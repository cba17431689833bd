"""The supervisor: the process that keeps a mount's records, and replaces the process that serves it."""
