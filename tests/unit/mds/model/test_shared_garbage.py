"""The garbage of chunks that a scratch file shares with an ordinary one."""

import pytest

from harness.in_process.metadata import ROOT, Metadata
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import MIB
from shoalfs.mds import messages as m
from shoalfs.mds.model import inode as inodes
from shoalfs.mds.model import store_format
from shoalfs.mds.store import keys, records

REAPS = {
    "one by one": lambda inos: [m.Reap(ino) for ino in inos],
    "in two bulks": lambda inos: [m.ReapMany((ino,)) for ino in inos],
    "in one bulk": lambda inos: [m.ReapMany(tuple(inos))],
}


def garbage_after(places, reaps):
    """Remove clones of one chunk in this order. Returns its `removed` and `scratch`, and the counted bytes."""
    md, chunk, inos = Metadata(), 0, []
    md.add_targets()
    parents = {"ordinary": ROOT_INODE, "scratch": md.mkdir(b"scratch").ino}
    md.do(m.SetScratch(parents["scratch"], True), session=0)
    for number, place in enumerate(places):
        inos.append(md.create(b"%d" % number, parent=parents[place]).ino)
        if number:
            md.do(m.CloneRange(ino=inos[-1], offset_bytes=0, source=inos[0], source_offset_bytes=0, length_bytes=MIB))
        else:
            md.commit(inos[0], md.extent(chunk := md.chunk(), 0, MIB))
    for number, place in enumerate(places):
        md.do(m.Unlink(ROOT, parents[place], b"%d" % number))
    for request in reaps(inos):
        md.do(request, session=0)
        assert md.findings() == []
    row = md.read(records.GARBAGE.require, keys.garbage(chunk))
    return row.removed, row.scratch, md.read(lambda txn, _: inodes.load_counters(txn), None).removed_bytes


@pytest.mark.parametrize("how", REAPS)
@pytest.mark.parametrize("places", ["ordinary scratch", "scratch ordinary", "ordinary scratch scratch"])
def test_chunk_of_an_ordinary_file_counts_in_any_order(places, how):
    assert garbage_after(places.split(), REAPS[how]) == (True, False, MIB)


@pytest.mark.parametrize("how", REAPS)
def test_chunk_of_scratch_files_alone_does_not_count(how):
    assert garbage_after(["scratch", "scratch"], REAPS[how]) == (False, True, 0)


def test_entries_of_the_version_before_apply_as_they_did(monkeypatch):
    monkeypatch.setattr(store_format, "NEWEST_VERSION", 15)
    assert garbage_after(["ordinary", "scratch"], REAPS["one by one"]) == (False, True, 0)
