"""Lists and changes a cluster's records of mirrors, as an operator."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from shoalfs.base.errors import UnknownMethod
from shoalfs.base.ids import InodeId, SessionId
from shoalfs.base.method import Nothing
from shoalfs.mds import messages as m
from shoalfs.mds.client.leader_finder import LeaderFinder
from shoalfs.mds.messages.mirrors import (
    HOLD_NAMES,
    LIST_MIRRORS,
    SET_MIRROR,
    HoldNames,
    Mirror,
    MirrorListing,
    SetMirror,
)

_FAILURE_BYTES_MAX: Final = 500
_LEFT_OUT_MAX: Final = 8
_PEER_CHARACTERS_MAX: Final = 64


class MirrorClient:
    """All methods raise ShoalError; those that change a record as SET_MIRROR does (`mds/ops/mirrors.py`)."""

    def __init__(self, leader: LeaderFinder) -> None:
        self._leader = leader

    async def all(self) -> MirrorListing:
        """A leader of an older release has none."""
        try:
            return await self._leader.ask(LIST_MIRRORS, Nothing())
        except UnknownMethod:
            return MirrorListing((), 0)

    async def get(self, mirror_id: str) -> Mirror | None:
        return next((one for one in (await self.all()).mirrors if one.id == mirror_id), None)

    async def set(self, mirror: Mirror, marks: tuple[m.SetScratch, ...] = (), growth: m.Usage | None = None) -> Mirror:
        """Store a changed record, which has the epoch with which it was read; a new one has 0. Long texts are cut."""
        fitting = replace(
            mirror,
            epoch=mirror.epoch + 1,
            path=m.recorded_path(mirror.path),
            peer=mirror.peer[:_PEER_CHARACTERS_MAX],
            peer_path=m.recorded_path(mirror.peer_path),
            left_out=tuple(map(m.recorded_path, mirror.left_out[:_LEFT_OUT_MAX])),
            failure=mirror.failure.encode(errors="replace")[:_FAILURE_BYTES_MAX].decode(errors="ignore"),
        )
        return (await self._leader.call(SET_MIRROR, SetMirror(fitting, marks, growth=growth), m.TAKE_MS)).body

    async def hold(self, session: SessionId, directories: Iterable[InodeId]) -> None:
        await self._leader.call(HOLD_NAMES, HoldNames(session, tuple(directories)))

    async def forget(self, mirror: Mirror) -> None:
        """Remove the record and its snapshots. A copy becomes an ordinary directory, as it is."""
        await self._leader.call(SET_MIRROR, SetMirror(replace(mirror, epoch=mirror.epoch + 1), forgets=True))
