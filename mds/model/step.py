"""The request in a step (`mds/ops/namespace/steps.py`). Pure."""

from typing import Any, Final

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.base.versions import LINK_STEPS, NEWEST_VERSION
from shoalfs.mds import messages as m

_LINK: Final = int(m.Op.LINK)
_DECODERS: Final = {
    int(op): msgspec.msgpack.Decoder(footprint.request) for op, footprint in m.FOOTPRINTS.items() if footprint.is_step
}


def request_of(step: m.Step, cluster_version: int = NEWEST_VERSION) -> Any:
    """Raises BadMessage."""
    decoder = _DECODERS.get(step.op)
    if decoder is None or step.ino <= 0 or (step.op == _LINK and not LINK_STEPS.is_in(cluster_version)):
        raise BadMessage("a step is of another operation, or names no inode")
    try:
        return decoder.decode(step.body)
    except msgspec.DecodeError as error:
        raise BadMessage(f"a step does not decode: {error}") from error
