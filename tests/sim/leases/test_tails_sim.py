"""Inline extents in the simulated world of write leases: three mounts append to one log and merge its tail, while all
that can break breaks. After each command the log must be what it was, and more (file_world.py)."""

import msgspec
import pytest

from shoalfs.fs.data.committer import Committer
from shoalfs.fs.data.merging import merge_queue, tail
from shoalfs.fs.data.merging.merger import Merger
from shoalfs.mds import messages as m
from shoalfs.mds.messages.membership import Member
from shoalfs.mds.raft.membership import founders
from shoalfs.mds.store import keys, records
from sim.hunt import hunt, searches_for
from sim.leases.file_mount import LOG, FileMount
from sim.leases.file_world import CAUSES, FileWorld
from sim.leases.lease_group import NODES
from sim.seeds import seeds
from sim.world import simulate


class TailWorld(FileWorld):
    """Its log has left its inode, and its metadata nodes are as many as its pool has copies."""

    async def _make_files(self, mount: FileMount) -> None:
        with self.group.store.write() as txn:
            records.MEMBERS.store(txn, keys.MEMBERS, founders([Member(node, "", "") for node in NODES]))
        await super()._make_files(mount)
        with self.group.store.write() as txn:
            key = keys.inode(self.files[LOG])
            empty = records.INODE.require(txn, key)
            records.INODE.store(txn, key, msgspec.structs.replace(empty, storage=m.Storage.EXTENTS))

    def _content(self, txn, ino) -> bytes:
        if ino == self.files[LOG]:
            found = [records.EXTENT.decode(*row) for row in txn.range(*keys.under(b"X", ino))]
            inlined = sum(extent.is_inline for extent in found)
            self.counts["inlined"] += inlined > self.counts["in the tail"]
            self.counts["tails merged"] += inlined < self.counts["in the tail"]
            self.counts["in the tail"] = inlined
        return super()._content(txn, ino)


@pytest.fixture(autouse=True)
def short_tails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tail, "TAIL_BYTES", 64)
    monkeypatch.setattr(merge_queue, "TAIL_S", 1.0)


@pytest.mark.parametrize("seed", seeds(2, quick=0))
def test_a_log_with_a_tail_is_a_log_whatever_breaks(seed: int):
    counts = simulate(TailWorld, seed, 14.0, CAUSES).counts
    assert counts["inlined"] > 3, counts
    assert counts["tails merged"], counts


def a_merge_joins_the_pieces_backwards(patch: pytest.MonkeyPatch) -> None:
    async def backwards(self, pieces, payload, real=Merger._replace):
        return await real(self, pieces, [memoryview(piece.data) for piece in pieces[::-1]])

    patch.setattr(Merger, "_replace", backwards)


def an_append_goes_where_its_mount_saw_the_end(patch: pytest.MonkeyPatch) -> None:
    def placed(self, request, units=0, real=Committer._link):
        if request.append and request.extents[0].is_inline:
            extent = msgspec.structs.replace(request.extents[0], offset_bytes=self._contents.inode.size_bytes)
            request = msgspec.structs.replace(request, extents=(extent,), append=False)
        return real(self, request, units)

    patch.setattr(Committer, "_link", placed)


@searches_for(a_merge_joins_the_pieces_backwards, an_append_goes_where_its_mount_saw_the_end)
@pytest.mark.parametrize("plant", [a_merge_joins_the_pieces_backwards, an_append_goes_where_its_mount_saw_the_end])
def test_a_planted_mistake_is_found(plant, monkeypatch: pytest.MonkeyPatch):
    plant(monkeypatch)
    hunt(plant.__name__, lambda seed: simulate(TailWorld, seed, 8.0, CAUSES), 20)
