"""Pauses: has the changes of programs wait while the leader ends this mount's session for a change of grants.

The leader then has the mount commit (`mds/grants/pausing.py`), so the session ends with nothing to lose. Reads go on.
"""

from collections.abc import Callable, Collection
from typing import Final, Never

import trio

from shoalfs.fs.vfs.parts import Parts
from shoalfs.mds.messages.grants import PAUSE, Pause, Paused
from shoalfs.transport.rpc.service import Call, Service

_POLL_S: Final = 0.005
_RENEW_S: Final = 0.1  # the reply to a renewal tells that the session has ended


class Pauses:
    """``changing_users``: those with a change in progress, which does not wait here."""

    def __init__(self, parts: Parts, changing_users: Callable[[], Collection[int]]) -> None:
        self._core = core = parts.core
        self._pending = parts.pending
        self._fence = core.files.fence
        self._changing_users = changing_users
        self._session, self._until_s = core.session.session, 0.0
        self._begun = trio.Event()

    async def _answer(self, call: Call, request: Pause, payload: memoryview) -> Paused:
        core = self._core
        self._session, self._until_s = request.session, trio.current_time() + request.for_ms / 1000
        if not self._lasts:
            self._fence.resume()
            return Paused()
        self._fence.pause()
        self._pending.drain(None)
        self._pending.hold_back_native_creates()
        self._begun.set()
        while self._lasts and self._changing_users():  # noqa: ASYNC110 - handlers report to no task
            await trio.sleep(_POLL_S)
        await core.session.locks.publish()
        files = filter(None, map(core.files.peek, core.handles.held))
        return Paused(has_removed_files=any(not file.committed_inode.nlink for file in files))

    @property
    def _lasts(self) -> bool:
        return self._core.session.session == self._session and trio.current_time() < self._until_s

    async def run(self, service: Service) -> Never:
        """Answer the leader, and end each pause when it is due, until cancelled."""
        service.add(PAUSE, self._answer)
        while True:
            await self._begun.wait()
            while self._lasts:
                self._core.session.renew_soon()
                await trio.sleep(_RENEW_S)
            self._begun = trio.Event()
            self._fence.resume()
