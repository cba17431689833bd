"""Options of a metadata node in a test's process. Addresses and values need not be those that a file may have."""

from shoalfs.mds.server import MdsOptions
from shoalfs.process.config import MdsTable


def node_options(data_dir, listen, node=1, members=None, cluster_id=b"", *, machine=None, min_ack=1, **keys):
    """``keys``: of the table `[mds]`."""
    keys.setdefault("replicas", 1)
    table = MdsTable(data_dir=data_dir, listen=listen, node=node, peers=members or {}, min_ack=min_ack, **keys)
    return MdsOptions(table, cluster_id, machine=machine, busy_s=lambda: 0.0)
