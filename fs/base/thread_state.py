"""What /proc says about a thread: whether it can run, and how long it has run (proc_pid_stat(5))."""

import os
from pathlib import Path
from typing import Final

from shoalfs.fs.base.interfaces import ThreadState

ENDED: Final = ThreadState("X", 0)
UNKNOWN: Final = ThreadState("?", 0)


def thread_state(thread: int) -> ThreadState:
    """``thread``: its id in this process's PID namespace. UNKNOWN if /proc hides it, or is of another namespace."""
    try:
        os.sched_getscheduler(thread)
        if Path("/proc/self").readlink().name != str(os.getpid()):
            return UNKNOWN
        fields = Path(f"/proc/{thread}/task/{thread}/stat").read_bytes().rpartition(b") ")[2].split()
    except ProcessLookupError:
        return ENDED
    except OSError:
        return UNKNOWN
    return ThreadState(fields[0].decode(), int(fields[11]) + int(fields[12]))
