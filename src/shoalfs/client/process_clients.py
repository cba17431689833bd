"""The clients that the adapters and data sets of one process share."""

import os
from collections.abc import Sequence
from functools import cache

from shoalfs.client.connect import Target
from shoalfs.client.shared import Budget
from shoalfs.client.sync_client import Client, connect


def shared_client(
    target: Target = None, *, root: str = "", config: str | None = None, state: str | None = None, ahead_bytes: int = 0
) -> Client:
    """The client of this process for these arguments, which are those of :func:`shoalfs.connect`. All filesystems and
    datasets with the same arguments use one session and one cache. ``ahead_bytes`` fit twice into the cache, so that
    what is fetched ahead is still there when it is read."""
    budget = Budget(cache_bytes=max(Budget().cache_bytes, 2 * ahead_bytes))
    if isinstance(target, Sequence) and not isinstance(target, str):
        return _connected(tuple(target), root, config, state, budget)
    return _connected(None if target is None else os.fspath(target), root, config, state, budget)


@cache
def _connected(
    target: str | tuple[str, ...] | None, root: str, config: str | None, state: str | None, budget: Budget
) -> Client:
    return connect(target, root=root, config=config, state=state, budget=budget)
