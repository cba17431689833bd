"""Validates and interprets the fields that several requests share. A check that fails raises Refusal."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from shoalfs.base.errors import UserError
from shoalfs.base.limits import PATH_BYTES_MAX
from shoalfs.csi import messages as m
from shoalfs.csi import volume_ids
from shoalfs.csi.refusal import Code, Refusal, invalid
from shoalfs.datasets.catalog import Reference
from shoalfs.host.mount_options import parse_options
from shoalfs.mds.messages.quotas import LIMIT_MAX
from shoalfs.process.config import MountTable, load

DEFAULT_BYTES: Final = 1 << 30  # of a volume for which no size is asked
NO_HOLDER: Final = "noholder"  # the one option that is for the mounter, and not for `shoal mount`
_FLAGS_BYTES_MAX: Final = 4096
_FS_TYPES: Final = ("", "shoalfs", "shoal", "fuse.shoalfs")
_OURS: Final = ("mount.mds", "mount.subdir", "mount.allow_other", "mount.metrics", "mount.cache_group", "tls.")
"""Settings that no claim may choose: with them it would get other files, or use the node's keys, ports and disks."""


@dataclass(frozen=True, slots=True)
class Use:
    """A capability that the driver has. ``options``: of `shoal mount`."""

    mode: m.Mode
    options: tuple[str, ...]
    is_read_only: bool


def is_for_readers(mode: int) -> bool:
    return mode in (m.Mode.SINGLE_NODE_READER_ONLY, m.Mode.MULTI_NODE_READER_ONLY)


def allows_many_nodes(mode: int) -> bool:
    return mode in (m.Mode.MULTI_NODE_READER_ONLY, m.Mode.MULTI_NODE_SINGLE_WRITER, m.Mode.MULTI_NODE_MULTI_WRITER)


def allows_many_pods(mode: int) -> bool:
    return allows_many_nodes(mode) or mode == m.Mode.SINGLE_NODE_MULTI_WRITER


def required(**fields: object) -> None:
    for name, value in fields.items():
        if not value:
            raise invalid(f"{name}: missing in the request")


def absolute(name: str, path: str) -> str:
    """Check a path, and return it as the table of mounts has it.

    Its last component is not accessed: it may be a mount that hangs.
    """
    if not path.startswith("/") or "\0" in path or len(path.encode()) >= PATH_BYTES_MAX:
        raise invalid(f"{name}: expected an absolute path of less than {PATH_BYTES_MAX} bytes")
    parent, last = os.path.split(os.path.normpath(path))
    return os.path.join(os.path.realpath(parent), last)


def complete(capability: m.VolumeCapability | None) -> m.VolumeCapability:
    if capability is None:
        raise invalid("volume_capability: missing in the request")
    required(access_mode=capability.access_mode and capability.access_mode.value)
    required(access_type=capability.mount or capability.block)
    return capability


def use_of(capability: m.VolumeCapability | None, unsupported: Code = Code.INVALID_ARGUMENT) -> Use:
    """Check a capability, and return the use that it asks for.

    ``unsupported`` is the code for a capability that is well formed, but not one of the driver's.
    """
    capability = complete(capability)
    assert capability.access_mode is not None
    if capability.mount is None:
        raise Refusal(unsupported, "block volumes are not supported: use volumeMode Filesystem")
    if capability.mount.fs_type not in _FS_TYPES:
        raise Refusal(unsupported, f"fsType {capability.mount.fs_type[:50]!r}: expected shoalfs, or none")
    if capability.access_mode.value not in set(m.Mode):
        raise Refusal(unsupported, f"access mode {capability.access_mode.value}: unknown to this release")
    mode = m.Mode(capability.access_mode.value)
    options, settings = mount_options(capability.mount.mount_flags)
    return Use(mode, options, is_for_readers(mode) or settings.read_only)


def use_on_node(capability: m.VolumeCapability | None, publish_context: Mapping[str, str]) -> Use:
    """Return how a node is to use a volume.

    Of a volume's access modes the kubelet passes on the first, while the attacher goes by the widest. So a volume with
    [ReadOnlyMany, ReadWriteMany] is known to be writable only from its attachment.
    """
    use = use_of(capability, Code.FAILED_PRECONDITION)
    if use.mode is m.Mode.MULTI_NODE_READER_ONLY and m.MANY_WRITERS in publish_context:
        return Use(m.Mode.MULTI_NODE_MULTI_WRITER, use.options, mount_options(use.options)[1].read_only)
    return use


def mount_options(flags: tuple[str, ...]) -> tuple[tuple[str, ...], MountTable]:
    """Each option by itself, and what they come to. Errors never show a value, which may be a secret."""
    if sum(len(flag.encode()) for flag in flags) > _FLAGS_BYTES_MAX or any("\0" in flag for flag in flags):
        raise invalid(f"mountOptions: expected at most {_FLAGS_BYTES_MAX} bytes of text")
    options = tuple(filter(None, ",".join(flags).split(",")))
    of_mount = [option for option in options if option != NO_HOLDER]
    for option in of_mount:
        name = option.partition("=")[0][:50]
        try:
            settings = parse_options(option)
            if any(key.startswith(_OURS) or key == "mount.cache" for key in settings):
                raise invalid(f"mountOptions: {name}: the driver sets this option: remove it")
            load(None, settings)
        except UserError:
            raise invalid(f"mountOptions: {name}: unknown, or a wrong value: see the keys of [mount]") from None
    try:
        return options, load(None, parse_options(",".join(of_mount))).mount
    except UserError as error:
        raise invalid(f"mountOptions: {error}") from None


def size_of(wanted: m.CapacityRange | None) -> int:
    """The size that a volume gets, in bytes."""
    wanted = wanted or m.CapacityRange(DEFAULT_BYTES)
    if wanted.required_bytes < 0 or wanted.limit_bytes < 0:
        raise invalid("capacity_range: a size is negative")
    if 0 < wanted.limit_bytes < wanted.required_bytes:
        raise Refusal(Code.OUT_OF_RANGE, "capacity_range: the limit is below the required size")
    if wanted.required_bytes > LIMIT_MAX:
        raise Refusal(Code.OUT_OF_RANGE, f"capacity_range: a volume has at most {LIMIT_MAX} bytes")
    return wanted.required_bytes or min(wanted.limit_bytes, LIMIT_MAX) or DEFAULT_BYTES


def fits(size_bytes: int, wanted: m.CapacityRange | None) -> bool:
    return wanted is None or wanted.required_bytes <= size_bytes <= (wanted.limit_bytes or size_bytes)


def sub_path(volume_context: Mapping[str, str]) -> str:
    """The directory in the volume that pods see; empty: all of it."""
    path = volume_context.get("subPath", "")
    if path and not volume_ids.is_relative(path):
        raise invalid(f"subPath {path[:50]!r}: expected a path down from the volume's root, such as a/b")
    return path


def version(volume_id: str, volume_context: Mapping[str, str]) -> str:
    """The version that pods see, if the volume is the directory of a frozen data set; else empty."""
    named = "".join(
        mark + volume_context[key] for key, mark in (("tag", ":"), ("digest", "@")) if key in volume_context
    )
    if named and sub_path(volume_context):
        raise invalid("subPath: not with a tag or a digest: set it in the pod's volumeMounts")
    try:
        return named and str(Reference.parse(volume_id + named))
    except ValueError as error:
        raise invalid(f"tag or digest: {error}") from None


def shortened(text: str) -> str:
    """As much of ``text`` as a field of a reply may hold."""
    return text.encode(errors="replace")[: volume_ids.TEXT_BYTES_MAX].decode(errors="ignore")
