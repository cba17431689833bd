"""The release after this one: a copy of the package, with one feature added as docs/contributing.md says.

Once the feature is on, MKNOD gives each new fifo the sticky bit. So nodes of both releases would make other rows of the
same command, if it were used too early.
"""

import os
import shutil
import stat
from pathlib import Path

import shoalfs

RELEASE = f"{shoalfs.__version__}+next"
FEATURE = "sticky-fifos"
_ADDED = {
    "version.py": f"__version__ = {RELEASE!r}",
    "base/versions.py": f"""
NEWEST_VERSION += 1
STICKY_FIFOS = Feature({FEATURE!r}, NEWEST_VERSION)
FEATURES += (STICKY_FIFOS,)
""",
    "mds/ops/namespace/mknod.py": """
import msgspec
from shoalfs.base.versions import STICKY_FIFOS

def mknod(txn, context, request, before=mknod):
    if STICKY_FIFOS.is_in(context.cluster_version) and stat.S_ISFIFO(request.mode):
        request = msgspec.structs.replace(request, mode=request.mode | stat.S_ISVTX)
    return before(txn, context, request)
""",
}


def install(directory: Path) -> str:
    """Returns the ``release`` for commands: Python runs it if this is in PYTHONPATH."""
    package = shutil.copytree(Path(shoalfs.__file__).parent, directory / "shoalfs")
    for module, lines in _ADDED.items():
        (package / module).write_text(f"{(package / module).read_text()}\n{lines}\n")
    return str(directory)


def uses_feature(fifo: Path) -> bool:
    """Makes a fifo there."""
    os.mkfifo(fifo)
    return bool(fifo.stat().st_mode & stat.S_ISVTX)
