"""Messages are on the wire what the protocol says. The other tests use our own description on both sides."""

import contextlib
import enum

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoalfs.csi import messages as m
from shoalfs.csi.encoding import decode, encode

CALLS = [value for value in vars(m).values() if isinstance(value, m.Call)]


def field(number: int, value: int | str | bytes) -> bytes:
    """Of less than 128, in number or length."""
    if isinstance(value, int):
        return bytes([number << 3, value])
    data = value.encode() if isinstance(value, str) else value
    return bytes([number << 3 | 2, len(data)]) + data


def fields(*values: int | str | bytes | None) -> bytes:
    """Numbered from 1; None: a number that is left out."""
    return b"".join(field(number, value) for number, value in enumerate(values, 1) if value is not None)


USE = m.VolumeCapability(mount=m.MountAccess("fs", ("ro",)), access_mode=m.Choice(5))
USE_BYTES = fields(None, fields("fs", "ro"), fields(5))
MAP, MAP_BYTES = {"k": "v"}, fields("k", "v")
RANGE, RANGE_BYTES = m.CapacityRange(7, 9), fields(7, 9)
KNOWN = [
    (m.PluginInfo("n", "1"), fields("n", "1")),
    (m.PluginFeatures((m.PluginFeature(m.Choice(1)),)), fields(fields(fields(1)))),
    (m.PluginFeatures((m.PluginFeature(None, m.Choice(1)),)), fields(fields(None, fields(1)))),
    (m.Probed(m.Flag(True)), fields(fields(1))),
    (m.Features((m.Feature(m.Choice(9)),)), fields(fields(fields(9)))),
    (m.VolumeCapability(block=m.Empty()), fields(b"")),
    (
        m.CreateVolume("n", RANGE, (USE,), MAP, m.ContentSource(), m.Empty(), MAP),
        fields("n", RANGE_BYTES, USE_BYTES, MAP_BYTES, None, b"", b"", MAP_BYTES),
    ),
    (m.Volume(7, "/v", m.ContentSource(m.SnapshotSource("s"))), fields(7, "/v", None, fields(fields("s")))),
    (m.CreateSnapshot("/v", "n", MAP), fields("/v", "n", None, MAP_BYTES)),
    (m.OneSnapshot(m.Snapshot("s")), fields(fields(None, "s"))),
    (m.DeleteSnapshot("s"), fields("s")),
    (m.ListSnapshots(3, "t", "/v", "s"), fields(3, "t", "/v", "s")),
    (
        m.SnapshotPage((m.OneSnapshot(m.Snapshot("s", "/v", m.Timestamp(7, 9), True)),), "t"),
        fields(fields(fields(None, "s", "/v", fields(7, 9), 1)), "t"),
    ),
    (m.DeleteVolume("/v"), fields("/v")),
    (m.ValidateVolume("/v", MAP, (USE,), MAP, MAP), fields("/v", MAP_BYTES, USE_BYTES, MAP_BYTES, None, MAP_BYTES)),
    (m.Validated(m.Confirmed(MAP, (USE,), MAP), "m"), fields(fields(MAP_BYTES, USE_BYTES, MAP_BYTES), "m")),
    (m.AttachVolume("/v", "n", USE, True), fields("/v", "n", USE_BYTES, 1)),
    (m.Attached(MAP), fields(MAP_BYTES)),
    (m.DetachVolume("/v", "n"), fields("/v", "n")),
    (m.ListVolumes(3, "t"), fields(3, "t")),
    (m.VolumePage((m.OneVolume(m.Volume(7, "/v")),), "t"), fields(fields(fields(7, "/v")), "t")),
    (m.OneVolume(None, m.VolumeStatus(("n",))), fields(None, fields("n"))),
    (m.GetCapacity((USE,), MAP), fields(USE_BYTES, MAP_BYTES)),
    (m.Capacity(7), fields(7)),
    (m.ExpandVolume("/v", RANGE, USE), fields("/v", RANGE_BYTES, None, USE_BYTES)),
    (m.Expanded(7, True), fields(7, 1)),
    (m.StageVolume("/v", MAP, "/s", USE), fields("/v", MAP_BYTES, "/s", USE_BYTES)),
    (
        m.PublishVolume("/v", "/s", "/t", USE, True, MAP, MAP),
        fields("/v", MAP_BYTES, "/s", "/t", USE_BYTES, 1, None, MAP_BYTES),
    ),
    (m.VolumeAt("/v", "/t"), fields("/v", "/t")),
    (m.VolumeStats((m.Usage(3, 7, 4, 2),), m.Condition(True, "m")), fields(fields(3, 7, 4, 2), fields(1, "m"))),
    (m.GetHealth("/v", "/t", "/s"), fields("/v", "/t", "/s")),
    (m.Health(m.VolumeHealth("/v", (m.HealthEntry(1, "R", "m"),))), fields(fields("/v", fields(1, "R", "m")))),
    (m.NodeInfo("n", 7), fields("n", 7)),
    (m.Mount("/v", "/s", ("ro",)), fields("/v", "/s", "ro")),
]


@pytest.mark.parametrize(("message", "data"), KNOWN, ids=[type(message).__name__ for message, _ in KNOWN])
def test_a_message_has_these_bytes_and_unknown_fields_are_skipped(message, data):
    assert encode(message) == data
    assert decode(data + field(15, "newer"), type(message)) == message


def numbers(text: str) -> dict[str, int]:
    """Names in the order of their numbers, from 1."""
    return {name: number for number, name in enumerate(text.split(), 1)}


def test_named_numbers_are_those_of_csi_proto():
    """VOLUME_CONDITION is of 1.12; 1.13 has reserved its numbers."""
    modes = "SINGLE_NODE_WRITER SINGLE_NODE_READER_ONLY MULTI_NODE_READER_ONLY MULTI_NODE_SINGLE_WRITER"
    published = {
        m.Mode: f"{modes} MULTI_NODE_MULTI_WRITER SINGLE_NODE_SINGLE_WRITER SINGLE_NODE_MULTI_WRITER",
        m.ControllerFeature: """CREATE_DELETE_VOLUME PUBLISH_UNPUBLISH_VOLUME LIST_VOLUMES GET_CAPACITY
            CREATE_DELETE_SNAPSHOT LIST_SNAPSHOTS CLONE_VOLUME PUBLISH_READONLY EXPAND_VOLUME
            LIST_VOLUMES_PUBLISHED_NODES VOLUME_CONDITION GET_VOLUME SINGLE_NODE_MULTI_WRITER""",
        m.NodeFeature: """STAGE_UNSTAGE_VOLUME GET_VOLUME_STATS EXPAND_VOLUME VOLUME_CONDITION SINGLE_NODE_MULTI_WRITER
            VOLUME_MOUNT_GROUP GET_VOLUME_HEALTH""",
        m.Unit: "BYTES INODES",
    }
    assert published.keys() == {kind for kind in vars(m).values() if isinstance(kind, enum.EnumType)}
    for kind, names in published.items():
        assert {one.name: one.value for one in kind}.items() <= numbers(names).items()
    assert {name: value for name, value in vars(m).items() if type(value) is int} == {
        "CONTROLLER_SERVICE": numbers("CONTROLLER_SERVICE VOLUME_ACCESSIBILITY_CONSTRAINTS")["CONTROLLER_SERVICE"],
        "ONLINE_EXPANSION": numbers("ONLINE OFFLINE")["ONLINE"],
        "INACCESSIBLE": numbers("DEGRADED INACCESSIBLE DATA_LOSS")["INACCESSIBLE"],
    }


def test_every_request_and_reply_is_among_them():
    assert {kind for call in CALLS for kind in (call.request, call.reply)} - {m.Empty} <= {
        type(message) for message, _ in KNOWN
    }


@pytest.mark.long
@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.sampled_from(KNOWN), st.integers(0, 60), st.binary(max_size=6))
def test_damaged_bytes_are_a_message_or_a_value_error(known, at, noise):
    message, data = known
    with contextlib.suppress(ValueError):
        assert type(decode(data[:at] + noise + data[at + 1 :], type(message))) is type(message)
