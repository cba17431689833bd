"""One cluster for the tests of this folder."""

from harness.mount_fixtures import blind_root, cluster, fresh, mnt, other_root, session_cluster, there

__all__ = ["blind_root", "cluster", "fresh", "mnt", "other_root", "session_cluster", "there"]
