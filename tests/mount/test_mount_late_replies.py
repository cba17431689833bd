"""A recall that comes between a reply and the moment at which the kernel processes it, in the program's thread."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from harness.waits import wait_until, waits_for_a_mount

PROGRAM = """
import os, sys
os.chdir(sys.argv[1])
listing, known = os.scandir(), os.open("known", os.O_RDONLY)
print(os.stat("known"), os.stat("."), os.path.exists("new"), flush=True)
input()
eval(sys.argv[2])
"""
# Keeps the program from its processor, for less than the time that a mount waits for it.
HOG = """
import os, time
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
print(flush=True)
end = time.monotonic() + 0.2
while time.monotonic() < end: pass
"""
CALLS = {
    "lookup": ("os.stat('other')", "other"),
    "listing": ("next(listing)", "other"),
    "create": ("os.open('new', os.O_CREAT)", "new"),
    "setattr": ("os.utime(known)", "known"),
}


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="NOT RUN: it needs two processors")
@pytest.mark.parametrize(("call", "name"), CALLS.values(), ids=CALLS)
def test_change_elsewhere_is_seen_after_a_reply_that_waited_for_a_processor(cluster, mnt, there, call, name):
    def start(*words):
        command = ["taskset", "-c", str(max(os.sched_getaffinity(0))), sys.executable, "-Sc", *words]
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        return process if process.stdout.readline() else None

    for each in ("known", "other"):
        (there / each).touch()
    mount = cluster.process_at(cluster.point).pid
    with ExitStack() as stack:
        program = start(PROGRAM, mnt, call)
        os.kill(mount, signal.SIGSTOP)
        try:
            os.write(program.stdin.fileno(), b"\n")
            wait_until(lambda: waits_for_a_mount(program.pid), "the program has sent its request")
            if not start(HOG):
                pytest.skip("NOT RUN: real-time scheduling is not allowed")
        finally:
            os.kill(mount, signal.SIGCONT)
        time.sleep(0.05)
        wait_until((there / name).exists, "the mount has replied")
        (there / name).chmod(0o701)
    assert program.returncode == 0
    assert (mnt / name).stat().st_mode & 0o777 == 0o701
