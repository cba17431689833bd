"""Decides which of several chunkservers serves the target of a bucket. No clock is compared with another one.

Each time in service is a *term*, with a number. ``owner/T`` is made once and says whose term T is. ``owner/T.beat`` is
rewritten every BEAT_S by its owner. In order:

1. A server that wants the target reads the newest term's beat again and again. While it changes, the owner lives. If it
   has not changed for SILENT_S by the reader's own clock, if the owner has left in order, or if the term was this
   server's own, it may be taken.
2. It makes ``owner/T+1``. The store lets only one succeed.
3. It reads what the bucket has, and serves the target.

An owner that was stopped, or cut off, and comes back may still believe that it is one. So after each upload, and before
anything that it says about it, it asks whether ``owner/T+1`` exists. If not, what it uploaded was there before step 3
of any other server, and will be found. If it does, the server has lost the target, and gives no receipt.

Objects are numbered. A beat also reserves numbers, so that none is used twice, whatever was deleted since.

Removing objects has the same problem: a server that was stopped just before may go on when another one uses them. So it
first says which ones, in ``removed/T-...``, and asks again whether ``owner/T+1`` exists. The server that takes over
reads these, and removes what they say before it serves anything. What an older term says after that has come too late,
and is void.
"""

import contextlib
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from shoalfs.chunkserver.objects.bucket import Bucket, NoSuchObject, ObjectExists, StoreAway, StoredElsewhere

BEAT_S: Final = 10.0
SILENT_S: Final = 35.0  # three beats, and time for one that is repeated
VANISHED: Final = "the object store has lost this target's objects: mount its directory, or restore the bucket"
_SURE_S: Final = 25.0  # less than SILENT_S, and more than two beats
_RESERVED: Final = 4096  # numbers at a time
_FOLDER: Final = "owner"
_REMOVED: Final = "removed"
_log: Final = logging.getLogger("shoal.chunkserver.ownership")


class _Term(msgspec.Struct, frozen=True):
    """The record with which a server takes a target over.

    ``holder`` identifies the directory that the owner has on its machine, and ``nonce`` this attempt to take the
    target.
    """

    holder: str
    node: str
    nonce: str


class _Beat(msgspec.Struct, frozen=True):
    """The owner's sign of life.

    ``count`` goes up. ``reserved``: no object has this number or a higher one. ``left``: the owner has ended.
    ``serves``: it has removed what others had said.
    """

    count: int = 0
    reserved: int = 1
    left: bool = False
    serves: bool = False


def since_boot_s() -> float:
    """Goes on while the machine sleeps, unlike the monotonic clock."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Ownership:
    """Outlives the attempts to open a target, because :meth:`check_free` compares what it sees with what it saw."""

    def __init__(self, bucket: Bucket, node: str, clock_s: Callable[[], float] = since_boot_s) -> None:
        self._bucket = bucket
        self._node = node
        self._clock_s = clock_s
        self._lock = threading.RLock()  # held while a beat is written: an older one must not replace it
        self._term = 0
        self._beat = _Beat()
        self._next = 1  # the next number to use
        self._newest = 0  # the newest term that was seen
        self._checked_s = -math.inf  # when the last successful check began
        self._served = 0  # the last one that got as far as serving the target
        self._seen: tuple[int, bytes, float] | None = None  # term, beat, and since when it is the same
        self.lost = ""  # why the target is not ours any more
        self.vanished = ""  # set while the store denies this term: it is emptied, or a directory that is not mounted

    # --- before -------------------------------------------------------------------------------------------------------

    def check_free(self, holder: str) -> None:
        """Raise StoredElsewhere while another server serves the target, and StoreAway."""
        self._newest = self._newest_term()
        if not self._newest:
            return
        owner, said = self._owner(self._newest), self._read_beat(self._newest)
        beat = _decoded(said)
        if beat.left or (holder and owner.holder == holder):
            return
        now = self._clock_s()
        if self._seen is None or self._seen[:2] != (self._newest, said):
            self._seen = (self._newest, said, now)
        if now - self._seen[2] < SILENT_S:
            raise StoredElsewhere(
                f"{self._bucket.url}: served by {owner.node}; this server takes over when that one stops responding"
            )

    def _newest_term(self) -> int:
        """The newest term. After the first time only higher ones are asked for, because listing costs more."""
        term = self._newest or max(self._terms(), default=0)
        while term and self._exists(term + 1):
            term += 1
        return term

    def _terms(self) -> list[int]:
        names = [one.name.removeprefix(f"{_FOLDER}/") for one in self._bucket.listed(_FOLDER)]
        return [int(name, 16) for name in names if len(name) == 8]

    def _exists(self, term: int) -> bool:
        try:
            self._bucket.read(_name(term))
        except NoSuchObject:
            return False
        return True

    def _owner(self, term: int) -> _Term:
        try:
            return msgspec.json.decode(self._bucket.read(_name(term)), type=_Term)
        except NoSuchObject, msgspec.DecodeError:
            return _Term("", "a chunkserver", "")

    def _read_beat(self, term: int) -> bytes:
        try:
            return self._bucket.read(f"{_name(term)}.beat")
        except NoSuchObject:
            return b""

    # --- taking it ----------------------------------------------------------------------------------------------------

    def take(self, holder: str) -> bool:
        """Begin a term, after :meth:`check_free`. Returns whether the last server that served it had this
        directory. Raises
        StoredElsewhere if another server was faster, and StoreAway."""
        before, self._term = self._newest, self._newest + 1
        mine = _Term(holder, self._node, secrets.token_hex(8))
        try:
            self._bucket.create(_name(self._term), msgspec.json.encode(mine))
        except ObjectExists:
            if self._owner(self._term) != mine:  # else a repeated request met its own result
                raise StoredElsewhere(f"{self._bucket.url}: another server has just taken over") from None
        # Read only now: an owner that reserves more numbers later finds our term before it uses them.
        beats = self._beats_since_service(before)
        self._next = max([beat.reserved for beat in beats.values()], default=1)
        self._served = min(beats, default=0)
        with self._lock:
            self._beat, self.lost = _Beat(reserved=self._next), ""
            self._reserve()
        return before in beats and beats[before].serves and self._owner(before).holder == holder

    def _beats_since_service(self, before: int) -> dict[int, _Beat]:
        """Return the signs of life from the newest term down to the last one that got as far as serving the target."""
        found: dict[int, _Beat] = {}
        for term in range(before, 0, -1):
            found[term] = _decoded(self._read_beat(term))
            if found[term].serves:
                break
        return found

    def removals(self) -> dict[str, list[int]]:
        """What others have said that they remove, and may not have removed yet: name -> numbers of objects."""
        found: dict[str, list[int]] = {}
        for one in self._bucket.listed(_REMOVED):
            term = int(one.name.removeprefix(f"{_REMOVED}/").partition("-")[0], 16)
            if self._served <= term < self._term:
                with contextlib.suppress(NoSuchObject):  # its owner has just finished
                    found[one.name] = msgspec.json.decode(self._bucket.read(one.name), type=list[int])
            elif term < self._served:
                self._bucket.delete([one.name])
        return found

    def begin_service(self) -> None:
        """All :meth:`removals` are carried out. Raises StoredElsewhere, StoreAway."""
        with self._lock:
            self._say(msgspec.structs.replace(self._beat, serves=True))
        self.check()

    def announce_removal(self, numbers: Sequence[int]) -> str:
        """Say that these objects are removed. Then they may be, at any time. Returns a name to delete after that.
        Raises StoredElsewhere, StoreAway."""
        name = f"{_REMOVED}/{self._term:08x}-{secrets.token_hex(8)}"
        self._bucket.create(name, msgspec.json.encode(numbers))
        self.check()
        return name

    def use_above(self, number: int) -> None:
        """Objects up to ``number`` were seen, so new ones get higher numbers."""
        self._next = max(self._next, number + 1)

    # --- in service ---------------------------------------------------------------------------------------------------

    def new_number(self) -> int:
        """A number for a new object, which none has ever had. Raises StoreAway."""
        with self._lock:
            if self._next >= self._beat.reserved:
                self._reserve()
            self._next += 1
            return self._next - 1

    def _reserve(self) -> None:
        self._say(msgspec.structs.replace(self._beat, reserved=self._next + _RESERVED))
        self.check()

    def beat(self) -> None:
        """Show that the owner lives, and check that it is still the owner. Raises StoreAway."""
        with self._lock:
            self._say(self._beat)
        self.check()

    def _say(self, beat: _Beat) -> None:
        """The lock is held."""
        beat = msgspec.structs.replace(beat, count=beat.count + 1)
        self._bucket.replace(f"{_name(self._term)}.beat", msgspec.json.encode(beat))
        self._beat = beat

    def check(self) -> None:
        """Raise StoredElsewhere if another server has begun a term, and StoreAway if that is unknown."""
        began = self._clock_s()
        if not self.lost and self._exists(self._term + 1):
            self.lost = f"{self._bucket.url}: {self._owner(self._term + 1).node} has taken over"
            _log.warning("%s", self.lost)
        if self.lost:
            raise StoredElsewhere(self.lost)
        self.probe()
        self._checked_s = began

    def probe(self) -> None:
        """Read this term's object. Raises StoreAway, also if it is missing: nothing that is stored now would last."""
        self.vanished = "" if self._exists(self._term) else f"{self._bucket.url}: {VANISHED}"
        if self.vanished:
            raise StoreAway(self.vanished)

    @property
    def is_sure(self) -> bool:
        """Whether the last beats were so recent that no other server can have taken over. Does not ask the store."""
        return not self.lost and self._clock_s() - self._checked_s < _SURE_S

    def leave(self) -> None:
        """End the term in order: others need not wait."""
        if self.lost or not self._term:
            return
        try:
            with self._lock:
                self._say(msgspec.structs.replace(self._beat, left=True))
        except StoreAway as error:
            _log.warning(
                "cannot release the target, so other servers can take it over only after %.0f s: %s", SILENT_S, error
            )


def _name(term: int) -> str:
    return f"{_FOLDER}/{term:08x}"


def _decoded(beat: bytes) -> _Beat:
    try:
        return msgspec.json.decode(beat, type=_Beat)
    except msgspec.DecodeError:
        return _Beat()
