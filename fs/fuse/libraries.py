"""The private names of trio and pyfuse3 that a mount uses. pyproject.toml allows only releases that have them."""

import trio

from shoalfs.base.private_names import require
from shoalfs.fs.fuse.binding import pyfuse3
from shoalfs.transport.runner import check_trio


def check_libraries() -> None:
    """Call this inside trio. Raises UserError now, and not with a filesystem that is mounted or being handed over."""
    release = f"trio {trio.__version__}"
    require(release, trio.lowlevel.current_task().parent_nursery, "_pending_excs")  # fs/handover/succession.py
    check_trio()
    # request_loop.py:
    require(f"pyfuse3 {pyfuse3.__version__}", pyfuse3, "_wait_fuse_readable", "_session_loop")
