"""Policies, pins and the pause, as extended attributes of the cluster's root directory: in every backup, and visible to
all clients at once. They name directories and files by inode number, so that these can be renamed."""

import errno
from typing import Final

import msgspec

from shoalfs.base.errors import DamagedRecord, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.client.client import AsyncClient
from shoalfs.client.errors import as_os_error
from shoalfs.mds.messages import GETATTR, GetAttr
from shoalfs.tiers.policy import POLICY_XATTR, Policy

_PIN: Final = "trusted.tier.pin."
_PAUSED: Final = "trusted.tier.paused"


class Pin(msgspec.Struct, frozen=True):
    """A pin: no policy moves this file, or anything in this directory."""

    ino: int
    path: str


class Records:
    """Reads and writes the policies, the pins and the pause.

    ``client`` has the cluster's root as its root, and the rights of root. All methods raise OSError.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    async def policies(self) -> list[Policy]:
        return await self._all(POLICY_XATTR, Policy)

    async def pins(self) -> list[Pin]:
        return await self._all(_PIN, Pin)

    async def put(self, record: Policy | Pin) -> None:
        prefix = POLICY_XATTR if isinstance(record, Policy) else _PIN
        try:
            await self._client.set_xattr("/", f"{prefix}{record.ino}", msgspec.json.encode(record))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            why = "no room for more policies and pins: unpin files, and pin their directories instead"
            raise OSError(errno.ENOSPC, why, record.path) from error

    async def drop(self, record: Policy | Pin) -> None:
        prefix = POLICY_XATTR if isinstance(record, Policy) else _PIN
        await self._client.remove_xattr("/", f"{prefix}{record.ino}")

    async def drop_removed(self) -> list[Policy | Pin]:
        """Drop the records of what exists no longer, not even in the trash: no path names them. Returns them."""
        dropped = []
        records: list[Policy | Pin] = [*await self.policies(), *await self.pins()]
        for record in records:
            try:
                await self._client.shared.metadata.read(GETATTR, GetAttr(InodeId(record.ino)))
            except ShoalError as error:
                if error.errno == errno.ESTALE:
                    await self.drop(record)
                    dropped.append(record)
                elif not isinstance(error, DamagedRecord):
                    raise as_os_error(error, record.path) from error
        return dropped

    async def is_paused(self) -> bool:
        return _PAUSED in await self._client.list_xattrs("/")

    async def pause(self, *, is_paused: bool) -> None:
        await self._client.set_xattr("/", _PAUSED, b"")
        if not is_paused:
            await self._client.remove_xattr("/", _PAUSED)

    async def _all[RecordT: (Policy, Pin)](self, prefix: str, kind: type[RecordT]) -> list[RecordT]:
        found = []
        for name in await self._client.list_xattrs("/"):
            if name.startswith(prefix):
                try:
                    found.append(msgspec.json.decode(await self._client.get_xattr("/", name), type=kind))
                except OSError as error:
                    if error.errno != errno.ENODATA:  # it was removed meanwhile
                        raise
        return sorted(found, key=lambda record: record.path)
