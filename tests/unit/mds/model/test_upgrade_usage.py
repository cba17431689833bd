"""A store of format 3 gets the usage that it would have had if it had been counted from the start."""

from contextlib import contextmanager
from itertools import count

import msgspec
import pytest

from harness.faults.damaged_metadata import World
from harness.in_process.metadata import ALICE, ROOT, contents
from shoalfs.base.ids import ROOT_INODE
from shoalfs.mds import messages as m
from shoalfs.mds.model import upgrade
from shoalfs.mds.store import keys, records


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(upgrade, "_INODES_PER_STEP", 2)
    world = World()
    world.do(m.Link(ROOT, world.f, world.sub, b"one"))
    world.do(m.Link(ROOT, world.f, world.sub, b"two"))
    world.do(m.Link(ROOT, world.g, world.sub, b"moved"))
    world.do(m.Unlink(ROOT, ROOT_INODE, b"g"))
    world.do(m.SetAttr(ROOT, world.g, uid=ALICE.uid))
    world.mkdir(b"removed", parent=world.sub)
    world.do(m.Rmdir(ROOT, world.sub, b"removed"))
    world.do(m.Tmpfile(ROOT, world.d, 0o600, True))
    return world


def make_format_3(world):
    with world.store.write() as txn:
        for key, value in list(txn.range(b"H", b"W")):
            if key[:1] in b"HV":
                txn.delete(key)
            elif key[:1] == b"I":
                inode = records.INODE.decode(key, value)
                older = inode if inode.is_dir else msgspec.structs.replace(inode, parent=0)
                fields = msgspec.structs.astuple(older)[: m.Inode.__struct_fields__.index("is_held")]
                txn.put(key, msgspec.msgpack.encode(fields))
    world.change(records.FORMAT, keys.FORMAT, version=3)


def decoded(world):
    rows = contents(world.store)
    return {key: records.INODE.decode(key, value) if key[:1] == b"I" else value for key, value in rows.items()}


class CrashError(Exception):
    pass


class Crashing:
    """A store whose process ends before its transaction of this number."""

    def __init__(self, store, number):
        self.read, self._store, self._left = store.read, store, number

    @contextmanager
    def write(self):
        if not self._left:
            raise CrashError
        self._left -= 1
        with self._store.write() as txn:
            yield txn


def test_upgrade_gives_the_same_rows_after_a_crash_at_any_step(world):
    expected = decoded(world)
    for number in count():
        make_format_3(world)
        try:
            upgrade.upgrade(Crashing(world.store, number))
        except CrashError:
            upgrade.upgrade(world.store)
            assert decoded(world) == expected, number
        else:
            break
    assert number > 10
    assert decoded(world) == expected
    assert world.findings() == []


def test_upgrade_makes_checkpoints_on_its_way(world, monkeypatch):
    monkeypatch.setattr(upgrade, "_STEPS_PER_CHECKPOINT", 2)
    make_format_3(world)
    made = []
    upgrade.upgrade(world.store, lambda: made.append(True))
    assert len(made) > 2


def test_damaged_record_does_not_keep_the_store_from_opening(world):
    make_format_3(world)
    world.damage(keys.inode(world.f))
    upgrade.upgrade(world.store)
    assert {finding.kind for finding in world.findings()} - {"stray-row", "wrong-counter"} == {"damaged-record"}
    assert world.create(b"new", parent=world.d).nlink == 1
