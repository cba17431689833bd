"""Parameters: what a StorageClass says about its volumes. Pure."""

from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from shoalfs.csi.refusal import invalid
from shoalfs.mds.messages.quotas import LIMIT_MAX

_OF_KUBERNETES: Final = "csi.storage.k8s.io/"  # names of the claim and the like, which the provisioner may add
_Owner = Annotated[int, msgspec.Meta(ge=0, lt=2**32 - 1)]


class Parameters(msgspec.Struct, frozen=True, rename="camel"):
    """Stored as JSON: fields are only ever added. ``pool`` empty: that of the directory of all volumes. ``mode``,
    ``uid``, ``gid``: of the volume's root; by default a pod of any user can write there. ``filesystem`` empty: the
    first."""

    pool: Annotated[str, msgspec.Meta(max_length=128)] = ""
    files: Annotated[int, msgspec.Meta(gt=0, le=LIMIT_MAX)] | None = None
    mode: Annotated[str, msgspec.Meta(pattern=r"\A[0-7]{3,4}\Z")] = "0777"
    uid: _Owner = 0
    gid: _Owner = 0
    on_delete: Literal["trash", "retain"] = "trash"
    filesystem: Annotated[str, msgspec.Meta(pattern=r"\A([a-z0-9][a-z0-9_-]{0,31})?\Z")] = ""


_KNOWN: Final = [field.encode_name for field in msgspec.structs.fields(Parameters)]


def parse(given: Mapping[str, str]) -> Parameters:
    """Parse and check the parameters of a StorageClass. Raises Refusal."""
    ours = {key: value for key, value in given.items() if not key.startswith(_OF_KUBERNETES)}
    if unknown := sorted(ours.keys() - _KNOWN):
        raise invalid(f"parameter {unknown[0][:50]!r}: unknown: expected one of {', '.join(_KNOWN)}")
    try:
        return msgspec.convert(ours, Parameters, strict=False)
    except msgspec.ValidationError as error:
        raise invalid(f"parameters: {error}: correct the StorageClass") from error
