"""One cluster for the tests of this folder."""

from harness.mount_fixtures import cluster, fresh, mnt, other_root, session_cluster, there

__all__ = ["cluster", "fresh", "mnt", "other_root", "session_cluster", "there"]
