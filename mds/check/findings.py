"""The findings of a check, and reads that turn a damaged row into a finding. Pure."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import IO, Final

from shoalfs.base.errors import DamagedRecord
from shoalfs.base.ids import InodeId
from shoalfs.base.method import Message
from shoalfs.mds.messages import Finding
from shoalfs.mds.store.records import Codec
from shoalfs.mds.store.txn import ReadTxn, readable_rows

FINDINGS_MAX: Final = 1_000  # in one reply: at most 450 KiB, with their keys
TICK_ROWS: Final = 400  # a check yields after this many rows, so that its caller can do other work

NewFile = Callable[[], AbstractContextManager[IO[bytes]]]
"""An empty scratch file for reading and writing, removed at the end of its block."""
_TEXT_CHARACTERS_MAX: Final = 160


class Findings:
    """Collects the findings of a check: at most FINDINGS_MAX, and a last one that counts the others."""

    def __init__(self) -> None:
        self._found: list[Finding] = []
        self._damaged_keys: set[bytes] = set()
        self._left_off = 0
        self.kinds: set[str] = set()  # of all findings so far
        self.damaged = 0  # how often a damaged record was read

    @property
    def are_many(self) -> bool:
        """Whether the page should end: there is space for the findings of a few hundred more rows."""
        return len(self._found) >= FINDINGS_MAX // 2

    def take(self) -> tuple[Finding, ...]:
        """The findings since the last call."""
        found, self._found = self._found, []
        left_off, self._left_off = self._left_off, 0
        if left_off:
            found.append(Finding("more-findings", InodeId(0), f"{left_off} more were found and are not listed"))
        return tuple(found)

    def add(self, kind: str, ino: InodeId, text: str, key: bytes = b"") -> None:
        """Record a finding; beyond FINDINGS_MAX only count it. ``key`` names the row, if the inode alone does not."""
        self.kinds.add(kind)
        if len(self._found) >= FINDINGS_MAX:
            self._left_off += 1
        else:
            self._found.append(Finding(kind, ino, text[:_TEXT_CHARACTERS_MAX], key))

    def add_damage(self, error: DamagedRecord, ino: InodeId) -> None:
        """Report each damaged record once, however often it is read."""
        self.damaged += 1
        if error.key not in self._damaged_keys:
            self._damaged_keys.add(error.key)
            self.add("damaged-record", ino, str(error), error.key)

    def rows(self, txn: ReadTxn, first: bytes, end: bytes, ino: InodeId | None = None) -> Iterator[tuple[bytes, bytes]]:
        """The readable rows of a range. A damaged one is reported for the inode in its key, or for ``ino``."""

        def report(error: DamagedRecord) -> None:
            self.add_damage(error, InodeId(int.from_bytes(error.key[1:9], "big")) if ino is None else ino)

        return readable_rows(txn, first, end, report)

    def get(self, txn: ReadTxn, key: bytes, ino: InodeId) -> bytes | None:
        """The value; None if it does not exist or is damaged."""
        try:
            return txn.get(key)
        except DamagedRecord as error:
            self.add_damage(error, ino)
            return None

    def decoded[T: Message](self, codec: Codec[T], key: bytes, value: bytes, ino: InodeId) -> T | None:
        """The record; None if it does not decode."""
        try:
            return codec.decode(key, value)
        except DamagedRecord as error:
            self.add_damage(error, ino)
            return None

    def load[T: Message](self, codec: Codec[T], txn: ReadTxn, key: bytes, ino: InodeId) -> T | None:
        """The record; None if it does not exist or is damaged."""
        value = self.get(txn, key, ino)
        return None if value is None else self.decoded(codec, key, value, ino)
