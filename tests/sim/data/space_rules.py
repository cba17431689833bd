"""Judges what a pool gives up: ENOSPC for one writer is better than a loss for anybody else.

It knows only what programs did and what the disks have. Its numbers are those of the manual, not the product's.
"""

from shoalfs.base.limits import MIB
from sim.broken import Broken

CAPACITY_BYTES = 400 * MIB
CHUNK_BYTES = 4 * MIB

_NEARLY_FULL_BYTES = CAPACITY_BYTES * 95 // 100
_ENOUGH_BYTES = CAPACITY_BYTES * 93 // 100
_SILENT_MS = 20_000
_SAFE_MS = 600_000
_DAY_MS = 86_400_000
_DELAY_MS = 45_000  # from a decision to its effect: a paused client delays deletion until it is silent


class SpaceRules:
    """``met`` counts the losses that were allowed."""

    def __init__(self, now_ms, met):
        self._now_ms, self._met = now_ms, met
        self.disk, self.used_bytes = {}, 0
        self.paused = {}  # since when
        self._chunks = {}  # of each file that exists, with or without a name
        self._named, self._trash, self._removers = set(), set(), {}
        self._forgotten = set()  # removed under an earlier leader
        self._opens = set()  # (session, inode)
        self._dump, self._dumped_ms = {}, 0  # the chunks of the files that are unchanged since the newest dump
        self._used_before = []  # (time, bytes) before each deletion
        self._freed = []  # (time, bytes) of deletions that cost nobody anything

    # --- what programs and operators did -----------------------------------------------------------------------------

    def stored(self, chunk, size_bytes):
        self.disk[chunk] = size_bytes
        self.used_bytes += size_bytes

    def written(self, ino, chunks):
        self._named.add(ino)
        self._chunks[ino] = chunks
        self._dump.pop(ino, None)

    def moved(self, ino, chunks):
        self._chunks[ino] = chunks

    def removed(self, ino, session, *, is_trashed):
        self._named.remove(ino)
        self._removers[ino] = session
        self._dump.pop(ino, None)
        if is_trashed:
            self._trash.add(ino)

    def opened(self, session, ino):
        self._opens.add((session, ino))

    def opens(self, session):
        return [ino for one, ino in sorted(self._opens) if one == session]

    def closed(self, session):
        inos = self.opens(session)
        self._opens -= {(session, ino) for ino in inos}
        return inos

    def dumped(self):
        self._dump, self._dumped_ms = {ino: self._chunks[ino] for ino in self._named}, self._now_ms()

    # --- what the leader did -----------------------------------------------------------------------------------------

    def session_ended(self, session):
        if self._paused_ms(session) < _SAFE_MS and (session in self.paused or self.opens(session)):
            raise Broken(f"session {session} has ended after a pause of {self._paused_ms(session)} ms")
        self.closed(session)
        self.paused.pop(session, None)

    def purged(self, inos):
        self._require_need("the trash is purged", self.used_bytes - self._bytes_of(inos[:-1]) - self._unused_bytes())
        self._trash.difference_update(inos)

    def reaped(self, ino):
        for session in [session for session, opened in self._opens if opened == ino]:
            is_own = self._removers[ino] == session
            if self._paused_ms(session) < (_SAFE_MS if is_own else _SILENT_MS):
                raise Broken(f"session {session} loses open inode {ino} after {self._paused_ms(session)} ms")
            self._require_need("an open file is removed", self._without_freed_bytes())
            self._opens.remove((session, ino))
        self._chunks.pop(ino, None)

    def deleted(self, chunk):
        if chunk not in self.disk:
            return
        if any(chunk in chunks for chunks in self._chunks.values()):
            raise Broken(f"chunk {chunk} of a file is deleted")
        if self._now_ms() < self._dumped_ms + _DAY_MS and any(chunk in chunks for chunks in self._dump.values()):
            self._require_need("the newest dump loses a file", self._without_freed_bytes())
        else:
            self._freed.append((self._now_ms(), self.disk[chunk]))
        self._used_before.append((self._now_ms(), self.used_bytes))
        self.used_bytes -= self.disk.pop(chunk)

    def refused(self, size_bytes, waited_ms, *, is_upgraded):
        """Only files with a name, and those that their clients can still use, are a reason for ENOSPC."""
        self._met["ENOSPC"] += 1
        kept = self._named | {ino for session, ino in self._opens if not is_upgraded or self._may_keep(session, ino)}
        if self._bytes_of(kept) + size_bytes < _NEARLY_FULL_BYTES:
            raise Broken(f"ENOSPC, although files have only {self._bytes_of(kept) // MIB} MiB")
        if waited_ms > _DELAY_MS:
            raise Broken(f"ENOSPC comes only after {waited_ms} ms")

    def _may_keep(self, session, ino):
        """A new leader does not know who has removed a file."""
        return self._paused_ms(session) < _SILENT_MS or self._removers.get(ino) == session or ino in self._forgotten

    def failed_over(self):
        self._forgotten = set(self._removers)

    def _require_need(self, what, left_bytes):
        """The pool was nearly full, and ``left_bytes``, which it would keep without this loss, are too many."""
        since_ms = self._now_ms() - _DELAY_MS
        peak_bytes = max([self.used_bytes, *(used for at_ms, used in self._used_before if at_ms >= since_ms)])
        if peak_bytes < _NEARLY_FULL_BYTES:
            raise Broken(f"{what}, in a pool that is {100 * peak_bytes // CAPACITY_BYTES} % full")
        if left_bytes < _ENOUGH_BYTES - CHUNK_BYTES:
            raise Broken(f"{what}, although enough is being freed")
        self._met[what] += 1

    def _without_freed_bytes(self):
        """What the pool would have without the harmless deletions that the decision may not have known of."""
        return self.used_bytes + sum(size for at_ms, size in self._freed if at_ms >= self._now_ms() - _DELAY_MS)

    def _paused_ms(self, session):
        return self._now_ms() - self.paused.get(session, self._now_ms())

    def _bytes_of(self, inos):
        return sum(self.disk[chunk] for ino in inos for chunk in self._chunks[ino])

    def _unused_bytes(self):
        """Of garbage, and of removed files that are neither in the trash nor open."""
        return self.used_bytes - self._bytes_of(self._named | self._trash | {ino for _, ino in self._opens})
