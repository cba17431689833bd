"""Requests and replies of the metadata service. Pure: data only.

* **Reads** (:mod:`~shoalfs.mds.messages.reads`, and requests of operators) are one method each. The leader answers them
  from its store, without Raft.
* **Mutations** (:mod:`~shoalfs.mds.messages.operations`) travel together: a :class:`Mutate` has a list of
  :class:`Command`, each with an operation number (:class:`Op`), the raw bytes of its request struct, and the (slot,
  sequence) that makes it apply at most once. The leader copies the raw bytes into the Raft entry, so every node applies
  what the client encoded.

Times are integers in nanoseconds since the epoch. Names are bytes (POSIX defines no encoding). Lists are tuples.

Import all of them from here: ``from shoalfs.mds import messages as m``.
"""

from shoalfs.mds.messages.admin import *
from shoalfs.mds.messages.cluster import *
from shoalfs.mds.messages.heartbeat import *
from shoalfs.mds.messages.history import *
from shoalfs.mds.messages.methods import *
from shoalfs.mds.messages.namespace import *
from shoalfs.mds.messages.operations import *
from shoalfs.mds.messages.progress import *
from shoalfs.mds.messages.quotas import *
from shoalfs.mds.messages.reads import *
from shoalfs.mds.messages.records import *
from shoalfs.mds.messages.scratch import *
from shoalfs.mds.messages.sessions import *
from shoalfs.mds.messages.tiers import *
from shoalfs.mds.messages.trash import *
