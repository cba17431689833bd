"""Snapshots of volumes and volumes from snapshots, over the driver's socket."""

import os
import time

import pytest

from harness.daemons.stored import describe
from harness.kubernetes.csi import GIB, SHARED, refused, site_of
from harness.waits import wait_until
from shoalfs.csi import messages as m

LARGE = bytes(range(251)) * 4_000


@pytest.fixture(scope="module")
def site(session_cluster):
    with site_of(session_cluster) as site:
        yield site


@pytest.fixture(scope="module")
def csi(site):
    with site.driver("--role", "controller") as driver:
        yield driver
        for entry in driver(m.LIST_SNAPSHOTS).entries:
            site.cluster.run("snapshot", "remove", entry.snapshot.snapshot_id, "--state", site.cluster.state)
        driver.stop()
        assert "Traceback" not in driver.log.read_text()


def from_snapshot(csi, name, snapshot_id, size_bytes=GIB):
    source = m.ContentSource(m.SnapshotSource(snapshot_id))
    return csi(m.CREATE, name, m.CapacityRange(size_bytes), (SHARED,), {}, source).volume


def test_new_volume_has_the_snapshot_of_a_deleted_one(site, csi):
    volume_id = csi.create("source", mode="2770", gid="2000")
    top = site.files(volume_id)
    (top / "sub").mkdir()
    (top / "sub/large").write_bytes(LARGE)
    (top / "small").write_text("then")
    os.chown(top / "small", 1000, 1000)
    os.link(top / "small", top / "sub/second")
    before = describe(top)
    del before[b"./.".hex()]["xattrs"]
    snapshot = csi(m.CREATE_SNAPSHOT, volume_id, "snapshot-1").snapshot
    assert (snapshot.source_volume_id, snapshot.ready_to_use) == (volume_id, True)
    assert snapshot.creation_time.seconds <= time.time()
    (top / "small").write_text("later")
    csi(m.DELETE, volume_id)
    assert csi(m.CREATE_SNAPSHOT, volume_id, "snapshot-1").snapshot == snapshot
    with refused("OUT_OF_RANGE", "larger"):
        from_snapshot(csi, "copy", snapshot.snapshot_id, len(LARGE) // 2)
    volume = from_snapshot(csi, "copy", snapshot.snapshot_id)
    assert volume.content_source.snapshot.snapshot_id == snapshot.snapshot_id
    for _ in range(2):
        csi(m.DELETE_SNAPSHOT, snapshot.snapshot_id)
    assert from_snapshot(csi, "copy", snapshot.snapshot_id) == volume
    after = describe(site.files(volume.volume_id))
    del after[b"./.".hex()]["xattrs"]
    assert after == before
    with refused("ALREADY_EXISTS"):
        csi.create("copy")
    with refused("NOT_FOUND"):
        from_snapshot(csi, "other", snapshot.snapshot_id)
    wait_until(lambda: not list(site.files(site.root).glob(".[dm]*/*")), "nothing is left of the refused volume")
    site.cluster.fsck()


def test_snapshots_are_listed_and_wrong_calls_refused(site, csi):
    one, other = csi.create("one"), csi.create("other")
    ids = [csi(m.CREATE_SNAPSHOT, *call).snapshot.snapshot_id for call in ((one, "a"), (one, "ü /"), (other, "c"))]
    site.cluster.run("snapshot", "create", site.files(other), "by-hand")

    def listed(**filters):
        page = csi(m.LIST_SNAPSHOTS, **filters)
        return [entry.snapshot.snapshot_id for entry in page.entries], page.next_token

    first, token = listed(max_entries=3)
    assert (first, listed(starting_token=token)) == (ids, (["by-hand"], ""))
    assert (listed(source_volume_id=one)[0], listed(snapshot_id=ids[2])[0]) == (ids[:2], ids[2:])
    assert listed(snapshot_id="unknown") == ([], "")
    assert from_snapshot(csi, "imported", "by-hand")
    for code, call, fields in (
        ("ALREADY_EXISTS", m.CREATE_SNAPSHOT, (other, "a")),
        ("NOT_FOUND", m.CREATE_SNAPSHOT, ("/nowhere", "x")),
        ("INVALID_ARGUMENT", m.CREATE_SNAPSHOT, (one, "")),
        ("INVALID_ARGUMENT", m.CREATE_SNAPSHOT, ("", "x")),
        ("INVALID_ARGUMENT", m.CREATE_SNAPSHOT, (one, "x", {"colour": "red"})),
        ("INVALID_ARGUMENT", m.DELETE_SNAPSHOT, ("",)),
        ("FAILED_PRECONDITION", m.DELETE_SNAPSHOT, ("by-hand",)),
        ("ABORTED", m.LIST_SNAPSHOTS, (0, "x")),
    ):
        with refused(code):
            csi(call, *fields)
