"""`shoal csi`, which kills itself after as many changes as the file in its first argument says.

The file is read and removed at the next change, so a test can write it at any time.

Each death appends a byte to the file with the suffix ".deaths". Then a successor is forked from a process that has only
imported the program, as soon as there is no file with the suffix ".hold".
"""

import inspect
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import shoalfs.cli.commands.csi
import shoalfs.csi.service
import shoalfs.mds.client.machine_upkeep  # noqa: F401 - imported once, for all successors
from shoalfs.__main__ import main
from shoalfs.client.client import AsyncClient
from shoalfs.csi import bind_mounts
from shoalfs.csi.directory import Directory
from shoalfs.csi.node_records import NodeRecords
from shoalfs.mds.client.quotas import QuotaClient

CHANGES = {
    AsyncClient: ("mkdir", "rmdir", "unlink", "chown", "chmod", "set_xattr"),
    Directory: ("move",),
    QuotaClient: ("set",),
    NodeRecords: ("write",),
    bind_mounts: ("_call", "unmount"),
    subprocess.Popen: ("__init__",),  # the mount is still starting then
}
order = Path(sys.argv[1])
left = 0


def count() -> None:
    global left
    if order.exists():
        left = int(order.read_text())
        order.unlink()
    left -= 1
    if left == 0:
        os.kill(os.getpid(), signal.SIGKILL)


def counted(change):
    async def awaited(*arguments, **named):
        result = await change(*arguments, **named)
        count()
        return result

    def called(*arguments, **named):
        result = change(*arguments, **named)
        count()
        return result

    return awaited if inspect.iscoroutinefunction(change) else called


for owner, names in CHANGES.items():
    for name in names:
        setattr(owner, name, counted(getattr(owner, name)))
while pid := os.fork():
    if (code := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])) != -signal.SIGKILL:
        sys.exit(code)
    with open(order.with_suffix(".deaths"), "ab") as deaths:
        deaths.write(b".")
    while order.with_suffix(".hold").exists():
        time.sleep(0.02)
sys.exit(main(sys.argv[2:]))
