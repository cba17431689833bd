"""BoundedDict: a dictionary that drops its oldest entry when it is full.

cachetools has such classes, but each of their reads runs Python code. These are read on the path of every request, and
the mount's extension reads some as plain dictionaries.
"""

import math
from collections import OrderedDict


class BoundedDict[K, V](OrderedDict[K, V]):
    """Keeps the ``count_max`` entries that were assigned last, the oldest first. Reading one does not renew it."""

    def __init__(self, count_max: float = math.inf) -> None:
        super().__init__()
        self._count_max = count_max

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._count_max:
            self.popitem(last=False)
