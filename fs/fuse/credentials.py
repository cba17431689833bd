"""CredentialsCache: the user for whom a request runs. uid and gid come with the request, other groups from /proc.

The kernel has checked the permissions already (``default_permissions``), and the metadata service accepts that.

Reading /proc for each request would cost more than the request, so groups are cached for a second. A process that
changes its groups keeps the old ones for that long. A reused pid is recognized only by uid and gid, so at worst it gets
groups of the same user for one second. Root needs no groups. They matter where the kernel leaves a decision to the
metadata service: the set-group-id bit of a new file, and a file that another mount created first.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.fs.base.thread_state import off_loop
from shoalfs.fs.fuse.processes import Processes
from shoalfs.mds.messages import Credentials

GROUPS_MAX: Final = 1024  # supplementary groups in one request; Linux allows 65,536, NFS sends 16

_KEEP_S = 1.0
_ENTRIES_MAX = 4_096
_OVERRIDING: Final = 1 << 1 | 1 << 3  # CAP_DAC_OVERRIDE and CAP_FOWNER


async def overrides_permissions(pid: int) -> bool:
    """Whether the kernel lets this thread pass the permissions of all files. Root of a container may lack the
    capabilities, or have them only in a user namespace of its own. False if the mount cannot see the thread."""

    def read() -> bool:
        found = re.search(rb"^CapEff:\s*(\w+)", Path(f"/proc/{pid}/status").read_bytes(), re.MULTILINE)
        maps = ({Path(f"/proc/{one}/{name}").read_bytes() for one in (pid, "self")} for name in ("uid_map", "gid_map"))
        has_all_ids = all(len(different) == 1 for different in maps)
        return has_all_ids and found is not None and int(found[1], 16) & _OVERRIDING == _OVERRIDING

    try:
        return await off_loop(read)
    except OSError:
        return False


class CredentialsCache:
    """Makes :class:`Credentials` from the uid, gid and pid of a FUSE request.

    ``groups_of(pid)`` returns the supplementary groups, and raises OSError if the process has ended; it is called in
    another thread. ``clock`` returns seconds. ``processes`` finds the caller's process, which only a removal needs.
    """

    def __init__(self, groups_of: Callable[[int], set[int]], clock: Callable[[], float]) -> None:
        self.processes = Processes(clock)
        self._groups_of = groups_of
        self._clock = clock
        self._known = BoundedDict[tuple[int, int, int], tuple[float, Credentials]](_ENTRIES_MAX)
        self._roots: dict[int, Credentials] = {}

    def cached(self, pid: int, uid: int, gid: int) -> Credentials | None:
        """The caller's credentials, if they are known without a wait. None: use :meth:`of`."""
        if uid == 0:
            who = self._roots.get(gid)
            if who is None:
                self._roots.clear()
                who = self._roots[gid] = Credentials(0, gid)
            return who
        if pid == 0:  # the process is not in the mount's container, so its groups are unknown
            return Credentials(uid, gid, is_checked=True)
        known = self._known.get((pid, uid, gid))
        return known[1] if known is not None and self._clock() - known[0] < _KEEP_S else None

    async def of(self, pid: int, uid: int, gid: int) -> Credentials:
        if (who := self.cached(pid, uid, gid)) is not None:
            return who
        key, now = (pid, uid, gid), self._clock()
        try:
            groups = tuple(sorted(await off_loop(lambda: self._groups_of(pid))))[:GROUPS_MAX]
        except OSError:
            groups = ()  # the process has ended; uid and gid decide
        who = Credentials(uid, gid, groups, is_checked=True)
        self._known[key] = (now, who)
        return who
