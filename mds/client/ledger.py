"""The state that a session records, so that another process can continue it if this one is killed."""

from collections.abc import Mapping, Sequence
from typing import Protocol

from shoalfs.base.ids import SessionId
from shoalfs.mds.messages import Command, Outcome


class Ledger(Protocol):
    """Kept outside the client's process. It is asked in the order of its members here."""

    @property
    def continued(self) -> SessionId:
        """The session to continue; 0: a new one is opened."""

    def opened(self, session: SessionId) -> Mapping[int, int]:
        """Record that this is the session from now on.

        Returns the last sequence number of each slot that it has used.
        """

    def settled(self, slot: int, outcome: Outcome) -> None:
        """The outcome of the last command that the predecessor sent in this slot. With an error it was not applied, and
        never will be."""

    async def wait_restored(self) -> None:
        """Return once the client knows what the session has open, written and locked."""

    def sending(self, session: SessionId, commands: Sequence[Command]) -> None:
        """Record commands before they leave."""

    def answered(self, command: Command, outcome: Outcome) -> None:
        """Record a command's outcome, before its slot is used again."""


class NoLedger:
    """Records nothing, for a client whose session ends with its process."""

    continued = SessionId(0)

    def opened(self, session: SessionId) -> Mapping[int, int]:
        return {}

    def settled(self, slot: int, outcome: Outcome) -> None: ...

    async def wait_restored(self) -> None: ...

    def sending(self, session: SessionId, commands: Sequence[Command]) -> None: ...

    def answered(self, command: Command, outcome: Outcome) -> None: ...
