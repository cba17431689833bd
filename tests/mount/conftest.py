"""One cluster for the tests of this folder."""

from harness.mount_fixtures import cluster, default_root, fresh, mnt, other_root, session_cluster, there

__all__ = ["cluster", "default_root", "fresh", "mnt", "other_root", "session_cluster", "there"]
