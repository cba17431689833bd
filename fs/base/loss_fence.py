"""LossFence: keeps programs from making further changes after some of theirs were lost.

This one fences nothing, as for a client without a kernel. A mount has that of `fs/fuse/job_fence.py`.
"""

from collections.abc import Collection
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

import trio

from shoalfs.base.ids import InodeId
from shoalfs.mds.messages import Credentials

ANY_USER: Final = -1  # stands for a user who is not known

CALL: Final[ContextVar[tuple[int, Any]]] = ContextVar("call")
"""In the handler of a request: :attr:`LossFence.losses` when it began, and the request."""


class Naming(NamedTuple):
    """A call that adds a name. ``inodes``: its directories, and the file of a link. ``moved``: a rename's old name."""

    who: Credentials
    inodes: Collection[InodeId]
    moved: tuple[InodeId, bytes] | None = None


class LossFence:
    """Refuses the changes of programs that have lost earlier ones.

    While it ``is_up``, each change has to pass :meth:`admit`, so the native extension may accept none. It is
    also up during a pause (`fs/fuse/pause.py`), in which each change waits for ``resumed`` first.
    """

    is_up = False
    resumed: trio.Event | None = None
    losses = 0  # how often programs were fenced

    def pause(self) -> None:
        self.resumed, self.is_up = self.resumed or trio.Event(), True

    def resume(self) -> None:
        if self.resumed is not None:
            self.resumed.set()
        self.resumed = None
        self._update()

    def _update(self) -> None:
        self.is_up = self.resumed is not None

    def changed(self, uid: int, name: str, container: str) -> None:
        """The job of this name has written, or made another change. ``container``: as `base/job_names.py` has it."""

    def lost(self, users: Collection[int]) -> None:
        """Changes of these users are lost, after their calls had returned."""

    async def lost_by(self, users: Collection[int], threads: Collection[int]) -> None:
        """As :meth:`lost`, for changes that these threads have made before a takeover."""

    def stores_lost(self, ino: InodeId, users: Collection[int]) -> None:
        """Mapped pages of a file that these users had open were refused, and no call has returned the error."""

    def forget_file(self, ino: InodeId) -> None:
        """A program has emptied the file, or got the error of its lost stores."""

    async def admit(self, thread: int, uid: int, naming: Naming | None = None) -> None:
        """Let a change pass, or raise PosixError(EIO) if its caller is fenced."""

    def is_overtaken(self) -> bool:
        """Whether the current call was admitted before a loss of its user. It must then change nothing."""
        return False

    def check_call(self) -> None:
        """Raise PosixError(EIO) if it :meth:`is_overtaken`."""

    def names(self, uid: int | None = None) -> tuple[str, ...]:
        """The names of the fenced jobs and users: all, or those that concern this user."""
        return ()

    def acknowledge(self, uid: int) -> tuple[str, ...]:
        """Lift the fences that this user may lift. Returns their names."""
        return ()
