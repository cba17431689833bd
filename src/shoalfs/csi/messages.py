"""The calls and messages of the Container Storage Interface 1.13 that the driver uses. Pure: data only.

Each field is annotated with its number on the wire. Fields that are not listed are skipped when a request is read:
secrets, for example, never become values here. A message that has no fields of interest is :class:`Empty`.
"""

import enum
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec


class Message(msgspec.Struct, frozen=True):
    pass


class Empty(Message, frozen=True):
    pass


class Mode(enum.IntEnum):
    """Who may use a volume at one time."""

    SINGLE_NODE_WRITER = 1
    SINGLE_NODE_READER_ONLY = 2
    MULTI_NODE_READER_ONLY = 3
    MULTI_NODE_SINGLE_WRITER = 4
    MULTI_NODE_MULTI_WRITER = 5
    SINGLE_NODE_SINGLE_WRITER = 6
    SINGLE_NODE_MULTI_WRITER = 7


class ControllerFeature(enum.IntEnum):
    CREATE_DELETE_VOLUME = 1
    PUBLISH_UNPUBLISH_VOLUME = 2
    LIST_VOLUMES = 3
    GET_CAPACITY = 4
    CREATE_DELETE_SNAPSHOT = 5
    LIST_SNAPSHOTS = 6
    PUBLISH_READONLY = 8
    EXPAND_VOLUME = 9
    LIST_VOLUMES_PUBLISHED_NODES = 10
    SINGLE_NODE_MULTI_WRITER = 13


class NodeFeature(enum.IntEnum):
    STAGE_UNSTAGE_VOLUME = 1
    GET_VOLUME_STATS = 2
    VOLUME_CONDITION = 4  # how a kubelet that speaks 1.12 asks for health; 1.13 has retired the number
    SINGLE_NODE_MULTI_WRITER = 5
    GET_VOLUME_HEALTH = 7


class Unit(enum.IntEnum):
    BYTES = 1
    INODES = 2


CONTROLLER_SERVICE: Final = 1
ONLINE_EXPANSION: Final = 1
INACCESSIBLE: Final = 2  # of VolumeHealthErrorType
READ_ONLY: Final = "readOnly"  # our key in a publish_context: the node may only read the volume
MANY_WRITERS: Final = "manyWriters"  # likewise: it is attached for writing, with MULTI_NODE_MULTI_WRITER


# --- parts of several messages ---------------------------------------------------------------------------------------
class Choice(Message, frozen=True):
    """One value of an enumeration, which the protocol wraps in a message. A newer caller may send unknown ones."""

    value: Annotated[int, 1] = 0


class Flag(Message, frozen=True):
    value: Annotated[bool, 1] = False


class MountAccess(Message, frozen=True):
    fs_type: Annotated[str, 1] = ""
    mount_flags: Annotated[tuple[str, ...], 2] = ()


class VolumeCapability(Message, frozen=True):
    block: Annotated[Empty | None, 1] = None
    mount: Annotated[MountAccess | None, 2] = None
    access_mode: Annotated[Choice | None, 3] = None


class CapacityRange(Message, frozen=True):
    required_bytes: Annotated[int, 1] = 0
    limit_bytes: Annotated[int, 2] = 0


class SnapshotSource(Message, frozen=True):
    snapshot_id: Annotated[str, 1] = ""


class ContentSource(Message, frozen=True):
    snapshot: Annotated[SnapshotSource | None, 1] = None


class Volume(Message, frozen=True):
    capacity_bytes: Annotated[int, 1] = 0
    volume_id: Annotated[str, 2] = ""
    content_source: Annotated[ContentSource | None, 4] = None


class Feature(Message, frozen=True):
    rpc: Annotated[Choice | None, 1] = None


class Features(Message, frozen=True):
    capabilities: Annotated[tuple[Feature, ...], 1] = ()


# --- identity --------------------------------------------------------------------------------------------------------
class PluginInfo(Message, frozen=True):
    name: Annotated[str, 1] = ""
    vendor_version: Annotated[str, 2] = ""


class PluginFeature(Message, frozen=True):
    service: Annotated[Choice | None, 1] = None
    volume_expansion: Annotated[Choice | None, 2] = None


class PluginFeatures(Message, frozen=True):
    capabilities: Annotated[tuple[PluginFeature, ...], 1] = ()


class Probed(Message, frozen=True):
    ready: Annotated[Flag | None, 1] = None


# --- controller ------------------------------------------------------------------------------------------------------
class CreateVolume(Message, frozen=True):
    name: Annotated[str, 1] = ""
    capacity_range: Annotated[CapacityRange | None, 2] = None
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 3] = ()
    parameters: Annotated[dict[str, str], 4] = {}
    volume_content_source: Annotated[ContentSource | None, 6] = None
    accessibility_requirements: Annotated[Empty | None, 7] = None
    mutable_parameters: Annotated[dict[str, str], 8] = {}


class VolumeStatus(Message, frozen=True):
    published_node_ids: Annotated[tuple[str, ...], 1] = ()


class OneVolume(Message, frozen=True):
    """The reply to CreateVolume, and an entry of a list. Only the entry has ``status``."""

    volume: Annotated[Volume | None, 1] = None
    status: Annotated[VolumeStatus | None, 2] = None


class DeleteVolume(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""


class AttachVolume(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    node_id: Annotated[str, 2] = ""
    volume_capability: Annotated[VolumeCapability | None, 3] = None
    readonly: Annotated[bool, 4] = False


class Attached(Message, frozen=True):
    publish_context: Annotated[dict[str, str], 1] = {}


class DetachVolume(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    node_id: Annotated[str, 2] = ""


class ValidateVolume(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    volume_context: Annotated[dict[str, str], 2] = {}
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 3] = ()
    parameters: Annotated[dict[str, str], 4] = {}
    mutable_parameters: Annotated[dict[str, str], 6] = {}


class Confirmed(Message, frozen=True):
    volume_context: Annotated[dict[str, str], 1] = {}
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 2] = ()
    parameters: Annotated[dict[str, str], 3] = {}


class Validated(Message, frozen=True):
    confirmed: Annotated[Confirmed | None, 1] = None
    message: Annotated[str, 2] = ""


class ListVolumes(Message, frozen=True):
    max_entries: Annotated[int, 1] = 0
    starting_token: Annotated[str, 2] = ""


class VolumePage(Message, frozen=True):
    entries: Annotated[tuple[OneVolume, ...], 1] = ()
    next_token: Annotated[str, 2] = ""


class GetCapacity(Message, frozen=True):
    volume_capabilities: Annotated[tuple[VolumeCapability, ...], 1] = ()
    parameters: Annotated[dict[str, str], 2] = {}


class Capacity(Message, frozen=True):
    available_capacity: Annotated[int, 1] = 0


class ExpandVolume(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    capacity_range: Annotated[CapacityRange | None, 2] = None
    volume_capability: Annotated[VolumeCapability | None, 4] = None


class Expanded(Message, frozen=True):
    capacity_bytes: Annotated[int, 1] = 0
    node_expansion_required: Annotated[bool, 2] = False


class Timestamp(Message, frozen=True):
    seconds: Annotated[int, 1] = 0
    nanos: Annotated[int, 2] = 0


class Snapshot(Message, frozen=True):
    snapshot_id: Annotated[str, 2] = ""
    source_volume_id: Annotated[str, 3] = ""
    creation_time: Annotated[Timestamp | None, 4] = None
    ready_to_use: Annotated[bool, 5] = False


class CreateSnapshot(Message, frozen=True):
    source_volume_id: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""
    parameters: Annotated[dict[str, str], 4] = {}


class OneSnapshot(Message, frozen=True):
    """The reply to CreateSnapshot, and an entry of a list."""

    snapshot: Annotated[Snapshot | None, 1] = None


class DeleteSnapshot(Message, frozen=True):
    snapshot_id: Annotated[str, 1] = ""


class ListSnapshots(Message, frozen=True):
    max_entries: Annotated[int, 1] = 0
    starting_token: Annotated[str, 2] = ""
    source_volume_id: Annotated[str, 3] = ""
    snapshot_id: Annotated[str, 4] = ""


class SnapshotPage(Message, frozen=True):
    entries: Annotated[tuple[OneSnapshot, ...], 1] = ()
    next_token: Annotated[str, 2] = ""


# --- node ------------------------------------------------------------------------------------------------------------
class StageVolume(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    publish_context: Annotated[dict[str, str], 2] = {}
    staging_target_path: Annotated[str, 3] = ""
    volume_capability: Annotated[VolumeCapability | None, 4] = None


class PublishVolume(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    staging_target_path: Annotated[str, 3] = ""
    target_path: Annotated[str, 4] = ""
    volume_capability: Annotated[VolumeCapability | None, 5] = None
    readonly: Annotated[bool, 6] = False
    volume_context: Annotated[dict[str, str], 8] = {}
    publish_context: Annotated[dict[str, str], 2] = {}


class VolumeAt(Message, frozen=True):
    """The request to unstage, to unpublish, and for statistics."""

    volume_id: Annotated[str, 1] = ""
    path: Annotated[str, 2] = ""


class Usage(Message, frozen=True):
    available: Annotated[int, 1] = 0
    total: Annotated[int, 2] = 0
    used: Annotated[int, 3] = 0
    unit: Annotated[int, 4] = 0


class Condition(Message, frozen=True):
    abnormal: Annotated[bool, 1] = False
    message: Annotated[str, 2] = ""


class VolumeStats(Message, frozen=True):
    usage: Annotated[tuple[Usage, ...], 1] = ()
    volume_condition: Annotated[Condition | None, 2] = None


class GetHealth(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    volume_publish_path: Annotated[str, 2] = ""
    staging_target_path: Annotated[str, 3] = ""


class HealthEntry(Message, frozen=True):
    status: Annotated[int, 1] = 0
    reason: Annotated[str, 2] = ""  # one word in CamelCase
    message: Annotated[str, 3] = ""


class VolumeHealth(Message, frozen=True):
    volume_id: Annotated[str, 1] = ""
    health_statuses: Annotated[tuple[HealthEntry, ...], 2] = ()  # none: it is healthy


class Health(Message, frozen=True):
    volume_health: Annotated[VolumeHealth | None, 1] = None


class NodeInfo(Message, frozen=True):
    node_id: Annotated[str, 1] = ""
    max_volumes_per_node: Annotated[int, 2] = 0


# --- the mounter: our own service ------------------------------------------------------------------------------------
class Mount(Message, frozen=True):
    """A mounter outlives many releases of the driver: fields are only ever added."""

    volume_id: Annotated[str, 1] = ""
    point: Annotated[str, 2] = ""
    options: Annotated[tuple[str, ...], 3] = ()


@dataclass(frozen=True)
class Call[Request: Message, Reply: Message]:
    service: str
    name: str
    request: type[Request]
    reply: type[Reply]


_IDENTITY: Final = "csi.v1.Identity"
_CONTROLLER: Final = "csi.v1.Controller"
_NODE: Final = "csi.v1.Node"
_MOUNTER: Final = "shoalfs.v1.Mounter"

PLUGIN_INFO: Final = Call(_IDENTITY, "GetPluginInfo", Empty, PluginInfo)
PLUGIN_FEATURES: Final = Call(_IDENTITY, "GetPluginCapabilities", Empty, PluginFeatures)
PROBE: Final = Call(_IDENTITY, "Probe", Empty, Probed)

CONTROLLER_FEATURES: Final = Call(_CONTROLLER, "ControllerGetCapabilities", Empty, Features)
CREATE: Final = Call(_CONTROLLER, "CreateVolume", CreateVolume, OneVolume)
DELETE: Final = Call(_CONTROLLER, "DeleteVolume", DeleteVolume, Empty)
ATTACH: Final = Call(_CONTROLLER, "ControllerPublishVolume", AttachVolume, Attached)
DETACH: Final = Call(_CONTROLLER, "ControllerUnpublishVolume", DetachVolume, Empty)
VALIDATE: Final = Call(_CONTROLLER, "ValidateVolumeCapabilities", ValidateVolume, Validated)
LIST: Final = Call(_CONTROLLER, "ListVolumes", ListVolumes, VolumePage)
CAPACITY: Final = Call(_CONTROLLER, "GetCapacity", GetCapacity, Capacity)
EXPAND: Final = Call(_CONTROLLER, "ControllerExpandVolume", ExpandVolume, Expanded)
CREATE_SNAPSHOT: Final = Call(_CONTROLLER, "CreateSnapshot", CreateSnapshot, OneSnapshot)
DELETE_SNAPSHOT: Final = Call(_CONTROLLER, "DeleteSnapshot", DeleteSnapshot, Empty)
LIST_SNAPSHOTS: Final = Call(_CONTROLLER, "ListSnapshots", ListSnapshots, SnapshotPage)

NODE_FEATURES: Final = Call(_NODE, "NodeGetCapabilities", Empty, Features)
NODE_INFO: Final = Call(_NODE, "NodeGetInfo", Empty, NodeInfo)
STAGE: Final = Call(_NODE, "NodeStageVolume", StageVolume, Empty)
UNSTAGE: Final = Call(_NODE, "NodeUnstageVolume", VolumeAt, Empty)
PUBLISH: Final = Call(_NODE, "NodePublishVolume", PublishVolume, Empty)
UNPUBLISH: Final = Call(_NODE, "NodeUnpublishVolume", VolumeAt, Empty)
STATS: Final = Call(_NODE, "NodeGetVolumeStats", VolumeAt, VolumeStats)
HEALTH: Final = Call(_NODE, "NodeGetVolumeHealth", GetHealth, Health)

FIND: Final = Call(_MOUNTER, "Find", Mount, Empty)
MOUNT: Final = Call(_MOUNTER, "Mount", Mount, Empty)
UNMOUNT: Final = Call(_MOUNTER, "Unmount", Mount, Empty)
