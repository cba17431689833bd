"""What REAP_MANY refuses. `test_file_run.py` compares its rows with those of REAP."""

import pytest

from harness.in_process.metadata import ROOT, Metadata, contents
from shoalfs.base.errors import BadMessage, DamagedRecord
from shoalfs.base.ids import ROOT_INODE
from shoalfs.base.limits import COMMAND_ITEMS_MAX
from shoalfs.mds import messages as m
from shoalfs.mds.ops.state_machine import OnDamage
from shoalfs.mds.store import keys


@pytest.mark.parametrize("inos", [(0,), (5, -1), tuple(range(1, COMMAND_ITEMS_MAX + 2))])
def test_invalid_list_is_refused(inos):
    with pytest.raises(BadMessage):
        Metadata().do(m.ReapMany(inos), session=0)


@pytest.mark.parametrize("table", [b"I", b"X", b"K"])
def test_damaged_row_stops_the_node_instead_of_changing_the_result(table):
    md = Metadata(on_damage=OnDamage.STOP)
    md.add_targets()
    ino = md.do(m.Tmpfile(ROOT, ROOT_INODE, 0o600, False)).inode.ino
    md.write(ino, 0, 10)
    key = max(key for key in contents(md.store) if key[:1] == table)
    md.store.rows[key] += b"x"
    with pytest.raises(DamagedRecord):
        md.do(m.ReapMany((ino,)), session=0)
    assert keys.orphan(ino) in md.store.rows
