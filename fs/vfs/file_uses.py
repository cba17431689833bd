"""FileUses: reports the opens and closes of files that can expire (`mds/messages/scratch.py`).

No option of a mount or flag of an open turns this off, and it changes no access time. The leader sets the time.
"""

import logging
from collections.abc import Iterable
from itertools import islice
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import READS_NOTED_MAX
from shoalfs.fs.meta.core import Core
from shoalfs.mds import messages as m

log = logging.getLogger("shoal.fs.file_uses")

_GATHER_S: Final = 0.1  # between two rounds of requests; far below SETTLE_S of `mds/leader/expiry.py`
_RETRY_S: Final = 1.0
_SENT_MAX: Final = 262_144  # further files are reported at each use


class FileUses:
    """Each file is reported at once, and then not again for half of the leader's ``use_ms``. No use is dropped while
    the leader is away: few files can be opened then, because leases end."""

    def __init__(self, core: Core) -> None:
        self._session = core.session
        self._metadata = core.metadata
        self._now_ns = core.metadata.now_ns
        self._unsent: dict[InodeId, None] = {}
        self._sent: set[InodeId] = set()  # since ``_sent_ns``
        self._sent_ns = 0
        self._has_unsent = trio.Event()

    def add(self, inos: Iterable[InodeId]) -> None:
        """These watched files are used now."""
        now_ns = self._now_ns()
        if not 0 <= now_ns - self._sent_ns < (self._session.use_ms or m.USE_MS_MAX) * 500_000:
            self._sent, self._sent_ns = set(), now_ns
        for ino in inos:
            if ino not in self._sent:
                self._unsent[ino] = None
                self._has_unsent.set()

    def add_unless_unwatched(self, ino: InodeId, known: m.Inode | None) -> None:
        """As :meth:`add`, for any file. The leader decides about one whose inode is not ``known`` here."""
        if self._session.use_ms if known is None else known.watched_ns:
            self.add((ino,))

    async def run(self) -> None:
        """Send the uses, until cancelled."""
        while True:
            await self._has_unsent.wait()
            self._has_unsent = trio.Event()
            await trio.sleep(_GATHER_S if await self.send_all() else _RETRY_S)

    async def send_all(self) -> bool:
        """Returns False if that fails; then they are sent later."""
        try:
            while inos := tuple(islice(self._unsent, READS_NOTED_MAX)):
                sent = self._sent
                await self._metadata.read(m.NOTE_READS, m.NoteReads(self._metadata.session, (), inos))
                for ino in inos:
                    self._unsent.pop(ino, None)
                if len(sent) < _SENT_MAX:
                    sent.update(inos)
        except ShoalError as error:
            log.info("cannot report the uses of %d files that can expire yet: %s", len(self._unsent), error)
            self._has_unsent.set()
            return False
        return True
