"""The process that writes a dump to its standard output, beside the service.

:mod:`shoalfs.mds.backup.dump_file` starts it with the store's directory and that of an undo log. It reads the store as
it was when that log began. It keeps no state of the store open while it waits for its reader, and ends with that.
"""

import os
import sys
from pathlib import Path
from typing import Final

from shoalfs.base.errors import DamagedRecord, StorageFailed
from shoalfs.base.limits import DUMP_PIECE_BYTES
from shoalfs.mds.backup import dump_format
from shoalfs.mds.check.earlier_state import EarlierState, read_earlier

_NICENESS: Final = 5  # the service comes first


def _dump(state: EarlierState) -> None:
    pending = bytearray()

    def send() -> None:
        state.suspend()
        sys.stdout.buffer.write(pending)
        sys.stdout.buffer.flush()
        pending.clear()
        state.resume(float("inf"))

    state.pause = send
    send()
    for line in dump_format.lines(state):
        pending += line
        if len(pending) >= DUMP_PIECE_BYTES:
            send()
    send()


def main() -> None:
    store, scratch = sys.argv[1:]
    os.nice(_NICENESS)
    try:
        with read_earlier(store, Path(scratch)) as state:
            _dump(state)
    except (DamagedRecord, StorageFailed, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
