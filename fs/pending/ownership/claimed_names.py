"""ClaimedNames: requests and releases claims, the write leases of single names in shared directories.

No mount has the write lease of such a directory. So before it makes a name there, the mount asks the leader whether the
name is free, which takes no log entry and waits for no other mount. Mostly the lookup before the call has brought that
claim already (`fs/meta/early_claims.py`). From then on the name is like one under the directory's lease
(`fs/pending/ownership/leased_view.py`), until another client asks for it or it has not changed for _HELD_S. A name that
the mount has kept from before the sharing is claimed in the same way when it is removed or renamed.
"""

import logging
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.meta.core import Core
from shoalfs.fs.meta.lease_table import UNKNOWN, Name, Unknown
from shoalfs.fs.pending.queue.change_queue import ChangeQueue
from shoalfs.mds import messages as m
from shoalfs.transport.waiting import wait_for

log = logging.getLogger("shoal.fs.claimed_names")

_HELD_S: Final = 2.0
_LOOK_S: Final = 0.25


class ClaimedNames:
    """The claims of a mount, from their request to their release. :meth:`run` must be running."""

    def __init__(self, core: Core, queue: ChangeQueue) -> None:
        self._session = core.session
        self._cache = core.cache
        self._metadata = core.metadata
        self._claims = core.cache.shared.claims
        self._queue = queue
        self._work = trio.Event()
        self._hurry = trio.Event()
        self._claims.on_added = lambda: self._work.set()  # the event is replaced

    async def before_making(self, who: m.Credentials, name: Name) -> None:
        """Claim a name that a call is about to make, if its directory is shared. Raises ShoalError."""
        shared = self._cache.shared
        if name[0] not in shared.claimable or not self._session.takes_steps or shared.name(*name) is not None:
            return
        self._metadata.early.making(name[0])
        await self.claim(who, name, None)

    async def claim(self, who: m.Credentials, name: Name, ino: InodeId | None) -> None:
        """Claim a name if it leads to ``ino``, whose write lease this mount has, or (None) nowhere. Raises
        ShoalError."""
        if name not in self._claims.held and not self._queue.relies_on(name):
            await self._metadata.claim(who, *name, ino)

    def name(self, directory: InodeId, name: bytes) -> InodeId | Unknown | None:
        """Return where a claimed name leads, as long as no other client can have changed it."""
        if (claim := self._claims.held.get(key := (directory, name))) is not None:
            return claim.ino
        claim = self._claims.ended.get(key)
        return claim.ino if claim is not None and self._queue.relies_on(key) else UNKNOWN

    def asked_for(self, name: Name) -> None:
        """End the claim on a name that another client needs, and those on the committed names beside it: these are
        likely to be next."""
        self._cache.drop_claim(name)
        beside = [(name[0], other) for other in self._claims.names_in(name[0])]
        self._claims.end(
            [one for one in beside if self._claims.held[one].ino is not None and not self._queue.relies_on(one)]
        )
        self._hurry.set()

    def reported(self) -> list[m.ClaimedName]:
        """Return the claims that a new leader has to know: those on which uncommitted changes rely."""
        files = [(one.request.parent, one.request.name) for one in self._queue.files.values() if one.has_claim]
        steps = [(directory, name) for directory, names in self._queue.claimed.items() for name in names]
        return [m.ClaimedName(*name, InodeId(0), self._serial(name)) for name in {*files, *steps}]

    def _serial(self, name: Name) -> int:
        """Return the serial of a claim. One of the mount's previous process gets another."""
        claim = self._claims.held.get(name) or self._claims.ended.get(name)
        return self._metadata.next_serial() if claim is None else claim.serial

    async def run(self) -> None:
        """Release claims until cancelled."""
        claims = self._claims
        while True:
            await self._work.wait()
            while claims.held or claims.ended:
                await wait_for(self._hurry, trio.current_time() + _LOOK_S)
                self._hurry = trio.Event()
                claims.end_idle(_HELD_S)
                await self._release()
            self._work = trio.Event()

    async def _release(self) -> None:
        ended = self._claims.ended
        due = {name: claim for name, claim in ended.items() if not self._queue.relies_on(name)}
        released = [m.ClaimedName(*name, InodeId(0), claim.serial) for name, claim in due.items()]
        try:
            if released:
                await self._session.read(m.RELEASE, m.Release(self._session.session, (), tuple(released)))
        except ShoalError as error:
            log.debug("%d claims are not released, so the leader will recall them: %s", len(released), error)
        for name, claim in due.items():
            if ended.get(name) is claim:
                del ended[name]
