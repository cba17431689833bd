"""The namespace check on a member's store: every invariant between its rows."""

import io

from harness.in_process.memory_store import MemoryStore
from shoalfs.base.ids import NodeId
from shoalfs.mds.check.namespace import check
from sim.broken import Broken


def check_store(node: NodeId, store: MemoryStore) -> None:
    with store.read() as txn:
        for page in check(txn, io.BytesIO):
            if page is not None and page.findings:
                raise Broken(f"node {node}: {page.findings}")
