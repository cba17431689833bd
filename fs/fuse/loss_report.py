"""LossReport: says what a mount has lost when it ends, however it ends.

A process that is killed can say nothing. So the log and the note for commands (`host/unmounting.py`) are written ahead:
while changes are stuck, after a loss, and during the last commit.
"""

import logging
from typing import Final

import trio

from shoalfs.base.errors import ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.fuse.loss_paths import LossPaths
from shoalfs.fs.vfs import uncommitted
from shoalfs.fs.vfs.last_commit import commit_until_stalled
from shoalfs.fs.vfs.parts import Parts
from shoalfs.host import unmounting
from shoalfs.host.mount_attributes import Uncommitted
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.mount")

_LOOK_S: Final = 1.0
_EARLIER: Final = "changes were lost earlier, after their calls had returned"


class LossReport:
    """Reports a mount's losses in the log and, unless ``session_file`` is empty, for the command that unmounts."""

    def __init__(self, mountpoint: str, session_file: str) -> None:
        self._mountpoint = mountpoint
        self._session_file = session_file
        self._failures: list[str] = []
        self._has_inherited_loss = False
        self._noted = ""
        self._is_ending = False
        self._paths: LossPaths | None = None

    def inherit(self, *, has_lost: bool) -> None:
        """This process takes a mount over: with the changes that were stuck, and with the losses."""
        self._noted = unmounting.noted_loss(self._session_file)
        self._has_inherited_loss = has_lost

    def add(self, failure: str) -> None:
        """The mount will fail with this reason."""
        log.error("%s: %s", self._mountpoint, failure)
        self._failures.append(failure)

    def raise_if_failed(self) -> None:
        if self._failures:
            raise ShoalError(f"mount: {self._mountpoint}: {'; '.join(self._failures)}: read its log")

    async def watch(self, parts: Parts) -> None:
        """Keep the note current, until cancelled."""
        left, since_s, was_stuck = Uncommitted(), trio.current_time(), False
        while True:
            await next_period(_LOOK_S)
            left, before = uncommitted.count(parts.core, parts.pending), left
            if not left or left.changes < before.changes or left.progress > before.progress:
                since_s = trio.current_time()
            is_late = trio.current_time() - since_s >= unmounting.STUCK_S
            is_stuck = bool(left and (left.waits or is_late or self._is_ending))
            if is_stuck and not was_stuck:
                log.warning("%s: %s are not committed: killing the mount may lose them", self._mountpoint, left)
            elif was_stuck and not is_stuck:
                log.warning("%s: its changes are no longer held up", self._mountpoint)
            was_stuck = is_stuck
            if not self._is_ending and (note := self._describe(parts, is_at_risk=is_stuck)) != self._noted:
                self._note(note)

    async def name_paths(self, parts: Parts, top: InodeId) -> None:
        """Log the paths of lost changes, until cancelled. ``top``: the root of the mount."""
        self._paths = LossPaths(parts.core, parts.core.files.losses, top, self._mountpoint)
        await self._paths.run()

    async def commit_last(self, parts: Parts) -> None:
        """Whatever keeps this from committing everything is logged, and noted for the command that waits."""

        def note_risk() -> None:
            self._note(self._describe(parts, is_at_risk=True))

        self._is_ending, loss = True, unmounting.MAY_BE_LOST
        note_risk()
        try:
            loss = await commit_until_stalled(parts, note_risk) or self._describe(parts, is_at_risk=False)
            if loss and self._paths is not None:
                parts.pending.list_uncommitted()
                await self._paths.finish()
        finally:
            if loss:
                self.add(loss)
            self._note("; ".join(self._failures))

    def _describe(self, parts: Parts, *, is_at_risk: bool) -> str:
        found = [unmounting.MAY_BE_LOST] if is_at_risk else []
        if self._has_inherited_loss:
            found.append(_EARLIER)
        elif count := parts.pending.counts.lost:
            found.append(f"{_EARLIER} ({count} in all)")
        return "; ".join(found)

    def _note(self, note: str) -> None:
        self._noted = note
        if self._session_file:
            unmounting.note_loss(self._session_file, note)
