"""`patient_mount.py`, whose server fails once when a file appears: ``failing_mount.py DIRECTORY mount ...``.

``DIRECTORY/kill``: it is killed when the leader has applied its next batch. ``DIRECTORY/fault``: a task meets a bug.
"""

import os
import runpy
import signal
import sys
from pathlib import Path

import trio

from shoalfs.fs.pending.queue.queue_sender import QueueSender
from shoalfs.host import nfs_exports

directory, take_in = Path(sys.argv.pop(1)), QueueSender._take_in


def is_due(name: str) -> bool:
    if exists := (directory / name).exists():
        (directory / name).unlink()
    return exists


async def faulty_task(*_) -> None:
    while not is_due("fault"):
        await trio.sleep(0.05)
    raise RuntimeError("a planted bug")


def fatal_take_in(*arguments) -> None:
    if is_due("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    take_in(*arguments)


nfs_exports.watch, QueueSender._take_in = faulty_task, fatal_take_in
runpy.run_path(str(Path(__file__).with_name("patient_mount.py")))
