"""The version of a cluster in its log and its store, and what stands in the way of raising it."""

import msgspec
import pytest

from harness.in_process.metadata import ROOT, Metadata, command, contents
from shoalfs.base.errors import StorageFailed
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.versions import NEWEST_VERSION, Feature
from shoalfs.mds import messages as m
from shoalfs.mds.messages.upgrades import Process, Versions
from shoalfs.mds.model import store_format
from shoalfs.mds.ops import log_entry, state_machine
from shoalfs.mds.ops.log_entry import encode_entry
from shoalfs.mds.ops.state_machine import Machine, OnDamage
from shoalfs.mds.store import records
from shoalfs.mds.store.replay import FIRST_VERSION

NEXT = NEWEST_VERSION + 1
RAISING = encode_entry(1, [], cluster_version=NEXT)


@pytest.fixture
def md():
    return Metadata()


def become_next_release(patch):
    patch.setattr(log_entry, "_KNOWN_VERSIONS", log_entry._KNOWN_VERSIONS | {RAISING[:1]})
    patch.setattr(store_format, "NEWEST_VERSION", NEXT)


def test_store_without_a_version_has_the_first():
    assert msgspec.msgpack.decode(msgspec.msgpack.encode([bytes(16), 3]), type=records.Format).cluster_version == (
        FIRST_VERSION
    )


def test_entry_of_an_unknown_version_stops_the_node_and_changes_nothing(md):
    before = contents(md.store)
    with pytest.raises(StorageFailed, match="a log entry has format"):
        md.apply(RAISING)
    assert contents(md.store) == before


def test_version_is_raised_for_good_and_the_older_release_refuses_the_store(md, monkeypatch):
    with monkeypatch.context() as patch:
        become_next_release(patch)
        md.apply(RAISING)
        md.entry([])  # of the older version: it was on its way
        assert md.machine.cluster_version == Machine(md.store, OnDamage.STOP).cluster_version == NEXT
    with pytest.raises(StorageFailed, match=f"upgraded to version {NEXT}"):
        Machine(md.store, OnDamage.STOP)


def test_new_operation_has_the_outcome_of_an_unknown_one_until_its_feature_is_on(md, monkeypatch):
    become_next_release(monkeypatch)
    monkeypatch.setitem(state_machine._FEATURES, m.Op.MKDIR, Feature("directories", NEXT))
    request = m.Mkdir(ROOT, ROOT_INODE, b"new", 0o755)
    gated, unknown = md.entry([(md.session, command(request)), (md.session, command(request, op=999, slot=1))])
    assert gated.code
    assert gated == unknown
    md.apply(RAISING)
    assert md.entry([(md.session, command(request, seq=2))])[0].code == 0


@pytest.mark.parametrize(
    ("server", "client", "newest", "obstacles"),
    [
        (5, 5, 5, []),
        (5, None, 5, []),
        (5, 6, 5, []),
        (6, 6, 6, []),
        (6, 7, 6, []),
        (6, 5, 6, ["client c has version 5"]),
        (6, None, 6, ["client c is not connected"]),
    ],
)
def test_servers_decide_the_next_version_and_clients_must_speak_it(server, client, newest, obstacles):
    found = Versions(5, (), (Process(m.MDS, "1", "", server), Process(m.CLIENT, "c", "", client)))
    assert found.newest == newest
    assert [line.partition(":")[0] for line in found.obstacles] == obstacles
