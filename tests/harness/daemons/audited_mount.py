"""``python audited_mount.py REPORT ARGUMENT...``: as ``shoal ARGUMENT...``.

While the file REPORT exists, it gets a line for each call that can wait for another process: "loop" or "thread", and
the call.
"""

import os
import re
import sys
import threading
import time

from shoalfs.__main__ import main

WAITING = {"subprocess.Popen", "os.system", "os.posix_spawn", "os.fork", "fcntl.flock", "fcntl.lockf", "sleep"}
WITH_PATHS = {"open", "os.listdir", "os.scandir", "os.getxattr", "os.utime"}


def is_foreign(path):
    """Each of the mount's own threads has a directory in /proc, too."""
    found = foreign.match(path)
    return found and not (found[1] and os.path.exists(f"/proc/self/task/{found[1]}"))


def audit(event, arguments):
    if os.getpid() == holder:  # it answers no requests, and watches the process that does
        return
    if (event in WAITING or (event in WITH_PATHS and is_foreign(str(arguments[0])))) and os.path.exists(report):
        who = "loop" if threading.current_thread() is threading.main_thread() else "thread"
        with open(report, "a") as file:
            print(who, event, arguments[:1], file=file)


def sleep(seconds, real=time.sleep):
    sys.audit("sleep", seconds)
    real(seconds)


if __name__ == "__main__":
    report, _, point = sys.argv[1:4]
    foreign = re.compile(rf"/proc/(\d+)/|/proc/.*mount|{re.escape(point)}(/|$)")
    holder, time.sleep = os.getpid(), sleep
    sys.addaudithook(audit)
    sys.exit(main(sys.argv[2:]))
