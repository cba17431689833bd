"""WatchedTxn: a transaction that reports which rows are written. Pure."""

from collections.abc import Callable
from typing import Any, Final

from shoalfs.mds.store.txn import Txn


class WatchedTxn:
    """A Txn on top of another one. ``written`` is called with each key that is put or deleted."""

    decoded: Final = None

    def __init__(self, below: Txn, written: Callable[[bytes], None]) -> None:
        self._below = below
        self._written = written
        self.get = below.get
        self.range = below.range

    def put(self, key: bytes, value: bytes) -> None:
        self._written(key)
        self._below.put(key, value)

    def put_record(self, key: bytes, record: Any, encode: Callable[[Any], bytes]) -> None:
        self.put(key, encode(record))

    def delete(self, key: bytes) -> bool:
        self._written(key)
        return self._below.delete(key)
