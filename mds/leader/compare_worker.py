"""A process that compares inventories with the metadata store, beside the service.

:mod:`shoalfs.mds.leader.comparers` starts it with the store's directory. It ends with its standard input. On both
pipes: the length in LENGTH_BYTES, big-endian, then msgpack. A request is a list of parts. The answer has for each of
them the difference, or a line that says why there is none. Each part is compared with the newest state of the store, so
no state is kept for long.
"""

import os
import sys
from contextlib import suppress
from typing import Final

import msgspec

from shoalfs.base.errors import BadMessage, DamagedRecord, StorageFailed
from shoalfs.mds.redundancy.used_chunks import Difference, InventoryPart, compare
from shoalfs.mds.store.lmdb_store import LmdbView, open_beside

LENGTH_BYTES: Final = 4
_NICENESS: Final = 5  # the service comes first


def framed(message: object) -> bytearray:
    frame = bytearray(LENGTH_BYTES)
    msgspec.msgpack.Encoder().encode_into(message, frame, LENGTH_BYTES)
    frame[:LENGTH_BYTES] = (len(frame) - LENGTH_BYTES).to_bytes(LENGTH_BYTES, "big")
    return frame


def _answer(view: LmdbView, part: InventoryPart) -> Difference | str:
    try:
        with view as txn:
            return compare(txn, part)
    except (BadMessage, DamagedRecord) as error:
        return str(error)


def _serve(path: str) -> None:
    """Compare the inventories that come on standard input, and write the answers.

    Raises StorageFailed, and BrokenPipeError if the service has ended.
    """
    with open_beside(path) as store, open(sys.stdout.fileno(), "wb", closefd=False) as answers:
        while length := int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES), "big"):
            request = sys.stdin.buffer.read(length)
            if len(request) < length:
                return
            parts = msgspec.msgpack.decode(request, type=list[InventoryPart])
            answers.write(framed([_answer(LmdbView(store), part) for part in parts]))
            answers.flush()


def main() -> None:
    os.nice(_NICENESS)
    try:
        with suppress(BrokenPipeError):
            _serve(sys.argv[1])
    except StorageFailed as error:
        sys.exit(f"cannot compare inventories: {error}")


if __name__ == "__main__":
    main()
