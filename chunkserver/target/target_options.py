"""What a target is made of: as it stands in the configuration, or in a request to add one. Pure."""

from dataclasses import dataclass

from shoalfs.chunkserver.client.bucket_messages import directory_for
from shoalfs.chunkserver.client.messages import AddTarget
from shoalfs.chunkserver.objects.location import ObjectLocation


@dataclass(frozen=True)
class TargetOptions:
    """A directory for chunks. ``size_limit_bytes`` None: they may fill its filesystem. ``objects``: they are there, and
    the directory has only what this machine needs to find them. ``uuid_prefix``: how the uuid of a new target
    begins."""

    path: str
    size_limit_bytes: int | None = None
    objects: ObjectLocation | None = None
    uuid_prefix: bytes = b""


def requested(request: AddTarget) -> TargetOptions:
    """Return the options of the target that a request asks for. Raises UserError."""
    if not request.object:
        return TargetOptions(request.path, request.size_limit_bytes)
    where = ObjectLocation(
        request.object, request.endpoint, request.region, request.credentials_file, request.compression
    )
    return TargetOptions(request.object_dir or directory_for(where.url), request.size_limit_bytes, where)
