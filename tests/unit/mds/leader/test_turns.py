"""Bulk requests are cut only while another session sends small ones."""

from harness.in_process.vfs_world import world
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds.leader import turns
from shoalfs.mds.leader.turns import BULK_ITEMS, ITEMS_PER_TURN, PERIOD_MS, Turns
from shoalfs.mds.messages import ROOT_CREDENTIALS as ROOT
from unit.fs.meta.test_metadata_cache import leased


def test_bulk_senders_share_a_turn_while_a_small_request_is_recent():
    table = Turns()
    table.served(1, 1, 0)
    assert table.items_max(1, 0) == table.items_max(2, 0) == 0, "its own small requests do not count"
    table.served(3, 1, 10)
    assert table.items_max(1, PERIOD_MS) == ITEMS_PER_TURN // 2
    assert min(table.items_max(session, PERIOD_MS) for session in range(10, 100)) == BULK_ITEMS
    assert table.items_max(1, 2 * PERIOD_MS) == 0


async def test_a_mount_sends_short_batches_beside_another(tmp_path, monkeypatch):
    monkeypatch.setattr(turns, "PERIOD_MS", 1 << 60)
    async with (
        world(tmp_path, chunkservers=1, replicas=1) as cluster,
        cluster.client(ordered_names=True) as flood,
        cluster.client() as other,
    ):
        await leased(flood, other)
        await other.write_file(b"small", b"x")
        await flood.own(ROOT_INODE)
        directory = (await flood.vfs.mkdir(ROOT, ROOT_INODE, b"d", 0o755)).ino
        for first in (0, 400):
            batches = flood.sender.batches
            for number in range(first, first + 400):
                await flood.vfs.symlink(ROOT, directory, b"%d" % number, b"target")
            await flood.pending.commit_closed()
        assert flood.session.steps_max == ITEMS_PER_TURN
        assert flood.sender.batches - batches >= 400 // ITEMS_PER_TURN
        assert (await other.vfs.attributes.getattr(directory)).size_bytes == 800
