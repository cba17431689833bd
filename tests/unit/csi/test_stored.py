"""What a driver has stored is read by its successors: volumes and mounts outlive an upgrade."""

import msgspec

from shoalfs.csi import volume_ids
from shoalfs.csi.node_records import NodeRecord, NodeRecords, Published, Staged
from shoalfs.csi.parameters import Parameters


def test_the_attribute_of_a_volume():
    stored = b'{"pool":"p","files":9,"mode":"0750","uid":1,"gid":2,"onDelete":"retain"}'
    assert msgspec.json.decode(stored, type=Parameters) == Parameters("p", 9, "0750", 1, 2, "retain")


def test_the_id_for_a_name():
    assert volume_ids.of_name("/kubernetes", "a/b") == "/kubernetes/_c14cddc033f64b9dea80ea675cf280a015e67251"


def test_the_record_of_a_node(tmp_path):
    (tmp_path / "1f807e6b8d5495c0403a1c3b7d7331b1.json").write_text(
        '{"staged":{"point":"/s","mode":5,"options":["ro"]},'
        '"published":{"/t":{"mode":5,"options":[],"read_only":true,"sub_path":"a"}}}'
    )
    expected = NodeRecord(Staged("/s", 5, ("ro",)), {"/t": Published(5, (), True, "a")})
    assert NodeRecords(str(tmp_path)).read("/v") == expected
