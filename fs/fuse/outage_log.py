"""Says what a mount is waiting for: in its log, and in the file that `shoal status` reads on this machine."""

import logging
from math import inf
from typing import Final, Never

import trio

from shoalfs.host import mount_waits
from shoalfs.mds.client.outages import Outages
from shoalfs.process.shared_timer import next_period

log = logging.getLogger("shoal.fs.outages")

_LOOK_S: Final = 1.0
_REPEAT_S: Final = 60.0


async def run(outages: Outages, mountpoint: str, session_file: str) -> Never:
    """Report the mount's long waits until cancelled. ``session_file`` empty: there is only the log."""
    logged: dict[str, float] = {}  # when each wait was last logged
    noted_s = -inf
    try:
        while True:
            await next_period(_LOOK_S)
            lasting, now_s = outages.lasting(), trio.current_time()
            has_changed = lasting.keys() != logged.keys()
            for what in logged.keys() - lasting.keys():
                log.warning("%s is no longer waiting for %s", mountpoint, what)
                del logged[what]
            for what, waited_s in lasting.items():
                if now_s - logged.get(what, -inf) >= _REPEAT_S:
                    log.warning("%s has been waiting for %s for %d s: calls pause", mountpoint, what, waited_s)
                    logged[what] = now_s
            if session_file and (has_changed or (lasting and now_s - noted_s >= mount_waits.REWRITE_S)):
                mount_waits.note(session_file, outages.described())
                noted_s = now_s
    finally:
        if session_file and logged:
            mount_waits.note(session_file, ())
