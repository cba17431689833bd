"""Commits and new files have the rows and the refusals that released programs gave them, while the map changes."""

import random
import re
from collections import Counter

import pytest
import xxhash
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from harness.in_process.metadata import ROOT, Metadata, command, contents
from shoalfs.base.checksum import chunk_hash
from shoalfs.base.errors import StaleReceipt, StorageFailed
from shoalfs.base.fragments import fragment_hash
from shoalfs.base.ids import ROOT_INODE, chunk_id
from shoalfs.mds import messages as m
from shoalfs.mds.ops.log_entry import encode_entry

RELEASED_VERSION = 13
RELEASED_DIGESTS = {False: "bef71248e87d37bb", True: "9b1c0c776cafe2a9"}  # of `History.run` in release 0.7.0


def restart(target):
    """It gets a new epoch."""
    return 0, command(m.RegisterTarget(target.uuid, target.node, target.address, 1 << 40), seq=0)


class History:
    """Random requests, some with several faults."""

    def __init__(self, is_coded):
        self.rng, self.is_coded, self.md = random.Random(1), is_coded, Metadata()
        md = self.md
        md.add_targets(4)
        md.do(m.CreatePool("other", 3, 2 if is_coded else 1), session=0)
        md.do(m.SetXattr(ROOT, ROOT_INODE, b"trusted.shoal.pool", b"other"))
        other = md.do(m.OpenSession(b"other session 16", "tests"), session=0).session
        for session in ([md.session] * 20 + [other]) * 10:
            md.do(m.ReserveChunks(8), session=session)
        self.file, self.ino = md.create(b"f").ino, md.do(m.ReserveInodes(2_000)).first_ino
        self.map, self.sequence, self.earlier, self.texts = md.map(), 0, [], Counter()

    def seldom(self, record, **wrong):
        return replace(record, **{name: value for name, value in wrong.items() if self.rng.random() < 0.01})

    def stored(self):
        self.sequence += 1
        group = self.rng.choice(self.map.groups[-40:] + self.map.groups[:1])
        chunk, hashes = chunk_id(group.id, self.sequence), self.rng.randbytes(48)
        extent = m.Extent(0, 10, chunk, 0, 20, chunk_hash(hashes), hashes if self.is_coded else b"")
        return extent, [
            m.Receipt(
                chunk,
                one,
                self.map.targets[one - 1].epoch,
                True,
                fragment_hash(extent.fragments, at) or extent.chunk_hash,
            )
            for at, one in enumerate(group.targets)
        ]

    def content(self, offset):
        extents, receipts = [], []
        for at in range(self.rng.choice([1, 1, 3])):
            self.earlier.append(
                self.rng.choice(self.earlier[-9:]) if self.earlier and self.rng.random() < 0.2 else self.stored()
            )
            extent, given = self.earlier[-1]
            extent = replace(extent, offset_bytes=offset + 10 * at, chunk_offset_bytes=at % 2 * 10)
            chunk = self.rng.choice([0, -1, 7, 1 << 48, chunk_id(60_000, 1)])
            extents.append(
                self.seldom(
                    extent,
                    chunk=chunk,
                    chunk_bytes=30,
                    length_bytes=0,
                    offset_bytes=-1,
                    chunk_hash=bytes(16),
                    fragments=b"f",
                    data=b"d",
                )
            )
            receipts += [self.seldom(one, target=1, target_epoch=0, durable=False, chunk_hash=b"") for one in given]
        return tuple(extents), tuple(receipts)

    def new_file(self):
        self.ino += 1
        request = m.Create(
            ROOT, ROOT_INODE, b"%d" % self.ino, 0o644, True, 0, self.ino, b"", *self.content(self.ino % 2)
        )
        return m.Step(m.Op.CREATE, command(request).body, self.ino)

    def run(self, cluster_version):
        md, pick, digest = self.md, self.rng.choice, xxhash.xxh3_64()
        for number in range(300):
            options = {
                "append": pick([False, False, True]),
                "durable": pick([False, True]),
                "size_bytes": pick([None, -1, 900]),
            }
            commit = m.CommitExtents(self.file, *self.content(pick(range(0, 50, 5))), **options)
            steps = m.Steps(tuple(self.new_file() for _ in range(3)))
            commands = [(md.session, command(one, seq=next(md.seq))) for one in (commit, steps)]
            if number % 10 == 0:
                commands.insert(1, restart(pick(self.map.targets)))
            outcomes = md.apply(encode_entry(md.now_ns + number, commands, cluster_version=cluster_version))
            self.map = md.map() if number % 10 == 1 else self.map
            linked = [outcomes[0], *decode(outcomes[-1].body, type=m.Stepped).outcomes]
            self.texts.update(re.sub(r"-?\d+", "N", one.text) for one in linked)
            digest.update(encode([(one.code, one.text) for one in linked]))
        digest.update(encode([row for row in contents(md.store).items() if row[0][0] in b"DEIKVXZz"]))
        return digest.hexdigest()


@pytest.mark.parametrize("is_coded", [False, True])
@pytest.mark.parametrize("cluster_version", [RELEASED_VERSION, RELEASED_VERSION + 1])
def test_rows_and_refusals_are_those_of_the_release(is_coded, cluster_version, monkeypatch):
    monkeypatch.setattr("shoalfs.mds.model.store_format.NEWEST_VERSION", RELEASED_VERSION + 1)
    history = History(is_coded)
    assert history.run(cluster_version) == RELEASED_DIGESTS[is_coded]
    assert history.texts[""] > 300
    assert len(history.texts) > 10


def test_epoch_of_an_undone_batch_is_forgotten():
    md = Metadata()
    md.add_targets()
    ino, chunk, index = md.create(b"f").ino, md.chunk(), md.machine.applied_index
    later = tuple(replace(one, target_epoch=one.target_epoch + 1) for one in md.receipts(chunk))
    commit = m.CommitExtents(ino, (md.extent(chunk, 0, 1),), later)
    commands = [*map(restart, md.map().targets), (md.session, command(commit, slot=1))]
    with pytest.raises(StorageFailed):
        md.machine.apply([(index + 1, 1, encode_entry(0, commands)), (index + 2, 1, b"\xff")])
    with pytest.raises(StaleReceipt):
        md.do(commit)
    assert not md.entry(commands)[-1].code
