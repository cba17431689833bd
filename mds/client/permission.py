"""The permission checks of the metadata service, for clients that answer from their cache without a kernel in front of
them."""

from shoalfs.mds.model.permission import EXECUTE, READ, WRITE, check, check_sticky, permits

__all__ = ["EXECUTE", "READ", "WRITE", "check", "check_sticky", "permits"]
