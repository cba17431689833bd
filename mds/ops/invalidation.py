"""Which names and inodes in clients' caches pending commands will change. Pure."""

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from shoalfs.base.versions import OLDEST_VERSION
from shoalfs.mds.messages import Command, Op
from shoalfs.mds.model.later_fields import decoder_of
from shoalfs.mds.model.request_heads import CommitHead
from shoalfs.mds.ops.table import OPERATIONS
from shoalfs.mds.ops.write_set import COLLECTORS, WriteSet
from shoalfs.mds.store.txn import ReadTxn


def _commit(_: ReadTxn, request: CommitHead, found: WriteSet) -> None:
    found.inodes.add(request.ino)


_TOUCH: Final[dict[int, tuple[msgspec.msgpack.Decoder[Any], Callable[[ReadTxn, Any, WriteSet], None]]]] = {
    int(op): (msgspec.msgpack.Decoder(row.request), COLLECTORS[row.request])
    for op, row in OPERATIONS.items()
    if row.request in COLLECTORS
}
_TOUCH[Op.COMMIT_EXTENTS] = msgspec.msgpack.Decoder(CommitHead), _commit  # without decoding its receipts


def touched_by(txn: ReadTxn, commands: Iterable[Command]) -> WriteSet:
    """What these commands, of one client, will change. Raises DamagedRecord."""
    found = WriteSet()
    for command in commands:
        row = _TOUCH.get(command.op)
        if row is None:
            continue
        decoder, touch = row
        try:
            request = decoder.decode(command.body)
        except msgspec.DecodeError:
            try:  # until the upgrade is finished, the state machine skips later fields whatever they hold
                request = decoder_of(OPERATIONS[Op(command.op)].request, OLDEST_VERSION)(command.body)
            except msgspec.DecodeError:
                continue  # it will refuse it
        touch(txn, request, found)
    return found
