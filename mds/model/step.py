"""The request in a step (`mds/ops/namespace/steps.py`), and the names that it changes. Pure."""

from typing import Any, Final

import msgspec

from shoalfs.base.errors import BadMessage
from shoalfs.base.ids import InodeId
from shoalfs.base.versions import LINK_STEPS, NEWEST_VERSION
from shoalfs.mds import messages as m

_REQUESTS: Final = {
    m.Op.CREATE: m.Create,
    m.Op.MKDIR: m.Mkdir,
    m.Op.SYMLINK: m.Symlink,
    m.Op.LINK: m.Link,
    m.Op.UNLINK: m.Unlink,
    m.Op.RMDIR: m.Rmdir,
    m.Op.RENAME: m.Rename,
    m.Op.SETATTR: m.SetAttr,
}
_DECODERS: Final = {int(op): msgspec.msgpack.Decoder(kind) for op, kind in _REQUESTS.items()}


def request_of(step: m.Step, cluster_version: int = NEWEST_VERSION) -> Any:
    """Raises BadMessage."""
    decoder = _DECODERS.get(step.op)
    if decoder is None or step.ino <= 0 or (step.op == m.Op.LINK and not LINK_STEPS.is_in(cluster_version)):
        raise BadMessage("a step is of another operation, or names no inode")
    try:
        return decoder.decode(step.body)
    except msgspec.DecodeError as error:
        raise BadMessage(f"a step does not decode: {error}") from error


def names_of(request: Any) -> tuple[tuple[InodeId, bytes], ...]:
    """Each with its directory."""
    if isinstance(request, m.SetAttr):
        return ()
    if isinstance(request, m.Link):
        return ((request.new_parent, request.new_name),)
    if isinstance(request, m.Rename):
        return (request.parent, request.name), (request.new_parent, request.new_name)
    return ((request.parent, request.name),)
