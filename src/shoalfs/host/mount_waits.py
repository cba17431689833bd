"""What a mount is waiting for, in a file beside its session file: `shoal status` can show that without a leader."""

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoalfs.base.printable import printable
from shoalfs.host import mountinfo
from shoalfs.host.state_dir import StateDir
from shoalfs.host.unmounting import session_files, without_following
from shoalfs.process.new_file import new_file

log = logging.getLogger("shoal.host.mount_waits")

REWRITE_S: Final = 5.0

_STALE_S: Final = 3 * REWRITE_S  # an older file is of a process that was killed
_BYTES_MAX: Final = 2_000


def note(session_file: str, waits: Sequence[str]) -> None:
    """Write what a mount waits for beside its session file.

    Its process calls this every REWRITE_S while it waits, and once afterwards. A failure is logged.
    """
    path = _file(session_file)
    try:
        if not waits:
            path.unlink(missing_ok=True)
            return
        with new_file(path.parent, path.name) as new:
            new.file.write("\n".join(waits).encode(errors="replace"))
            new.finish(path, durable=False)
    except OSError as error:
        log.debug("%s: %s: only this log says what the mount waits for", path, error.strerror)


def of_this_machine(state: StateDir) -> Iterator[str]:
    """One line for each wait of each mount whose files this user may read. No mount is accessed."""
    for mounted in mountinfo.mounts():
        for path in map(_file, session_files(mounted, state)) if mounted.is_shoal else ():
            with suppress(OSError), open(path, "rb", opener=without_following) as file:
                if abs(time.time() - path.lstat().st_mtime) < _STALE_S:
                    for wait in file.read(_BYTES_MAX).decode(errors="replace").splitlines():
                        yield printable(f"the mount at {mounted.point} is waiting for {wait}")


def _file(session_file: str) -> Path:
    return Path(f"{session_file}.waits")
