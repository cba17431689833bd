"""For a profile: which of its slowest files other clients have contended for, and their paths.

The mount has no lease on such a file, and so does not know its name. It asks with its own session, so a grant limits
what it learns, and it names nothing outside of its root.
"""

import errno
import logging
from collections.abc import Collection
from typing import Final

import trio

from shoalfs.base.errors import PosixError, ShoalError, UnknownMethod
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.profile import Contended
from shoalfs.mds import messages as m
from shoalfs.mds.client.inode_path import Ask, find_path
from shoalfs.mds.messages.insight import GET_CONTENTION, GetContention

log: Final = logging.getLogger("shoal.fs.profile")

_ASKING_S: Final = 2.0


async def ask_contended(
    ask: Ask, inos: Collection[int], unnamed: Collection[int], passed_s: float, top: InodeId, *, is_owner: bool
) -> tuple[dict[int, Contended], dict[int, bytes]]:
    """The counts, and the paths of those among ``unnamed``. Only the owner gets that of a file with several names. A
    profile is of use without either, so if the leader fails or is late, this returns what it has."""
    found: dict[int, Contended] = {}
    paths: dict[int, bytes] = {}
    request = GetContention(tuple(map(InodeId, inos)), round(1000 * passed_s))
    try:
        with trio.move_on_after(_ASKING_S):
            for one in (await ask(GET_CONTENTION, request)).items if inos else ():
                try:
                    inode = (await ask(m.GETATTR, m.GetAttr(one.ino, is_as_stored=True))).inode
                    found[one.ino] = Contended(inode.is_dir, one.recalls, one.waits, one.waited_ms)
                    may_name = one.ino in unnamed and (is_owner or inode.is_dir or inode.nlink == 1)
                    if may_name and (path := await find_path(ask, one.ino, top)) is not None:
                        paths[one.ino] = path
                except PosixError as error:
                    if error.errno not in (errno.ENOENT, errno.ESTALE, errno.EACCES):  # removed, or out of reach
                        raise
    except UnknownMethod:
        log.debug("the leader's release does not count contention")
    except ShoalError as error:
        log.warning("the profile lacks contended files: %s", error)
    return found, paths
