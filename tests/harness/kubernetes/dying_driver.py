"""`shoal csi`, which kills itself after as many changes as the file in its first argument says.

The file is read and removed at the next change, so a test can write it at any time.
"""

import inspect
import os
import signal
import subprocess
import sys
from pathlib import Path

from shoalfs.__main__ import main
from shoalfs.client.client import AsyncClient
from shoalfs.csi import bind_mounts
from shoalfs.csi.node_records import NodeRecords
from shoalfs.mds.client.quotas import QuotaClient

CHANGES = {
    AsyncClient: ("mkdir", "rmdir", "unlink", "rename", "chown", "chmod", "set_xattr"),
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
sys.exit(main(sys.argv[2:]))
