"""The permission checks of the metadata service, for clients that answer from their cache without a kernel's check."""

from shoalfs.mds.model.permission import EXECUTE, READ, WRITE, check, check_owner, check_sticky, permits, without_set_id

__all__ = ["EXECUTE", "READ", "WRITE", "check", "check_owner", "check_sticky", "permits", "without_set_id"]
