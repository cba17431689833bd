"""What one metadata node uses of its machine. Pure: data only."""

from typing import Final

from shoalfs.base.method import Message, Method, Nothing
from shoalfs.mds.messages import OPERATORS, StoreRoom


class ThreadLoad(Message, frozen=True):
    """The parts of the last minute in which a node's main thread ran, and waited for a processor or for its cgroup's
    quota."""

    running_percent: int
    waiting_percent: int


class NodeUsage(Message, frozen=True):
    """``memory_bytes``: of the node's machine, or its cgroup's limit if that is less. ``thread`` is None in the node's
    first minute."""

    store: StoreRoom
    memory_bytes: int | None = None
    thread: ThreadLoad | None = None


GET_NODE_USAGE: Final = Method(560, "mds.get_node_usage", Nothing, NodeUsage, roles=OPERATORS)
"""Every node answers for itself."""
