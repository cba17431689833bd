"""Asks the leader about the slowest files of a profile: which ones other clients have contended for, and their paths.

The mount knows a path only while it has leases on all of it, which it loses in shared directories. It asks with its own
session, so a grant limits what it learns, and it names nothing outside of its root.
"""

import errno
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import trio

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.fs.base.loss_list import Place
from shoalfs.fs.base.profile import Contended
from shoalfs.mds import messages as m
from shoalfs.mds.client.inode_path import Ask, find_path, stored_inode
from shoalfs.mds.messages.insight import GET_CONTENTION, GetContention

log: Final = logging.getLogger("shoal.fs.profile")

_ASKING_S: Final = 2.0


async def ask_about(
    ask: Ask, inos: Collection[int], unnamed: Collection[int], passed_s: float, top: InodeId, *, is_owner: bool
) -> tuple[dict[int, Contended], dict[int, bytes]]:
    """Return the contention on ``inos``, and the paths of those among ``unnamed``, both by inode.

    Only the owner gets the path of a file with several names. A profile is of use without either, so if the leader
    fails or is late, this returns what it has.
    """
    found: dict[int, Contended] = {}
    paths: dict[int, bytes] = {}
    request = GetContention(tuple(map(InodeId, inos)), round(1000 * passed_s))
    try:
        with trio.move_on_after(_ASKING_S):
            counts = {one.ino: one for one in (await ask(GET_CONTENTION, request)).items} if inos else {}
            for ino in (*counts, *(ino for ino in request.inos if ino in unnamed and ino not in counts)):
                with _unless_out_of_reach():
                    inode = await stored_inode(ask, ino)
                    if (one := counts.get(ino)) is not None:
                        found[ino] = Contended(inode.is_dir, one.recalls, one.waits, one.waited_ms)
                    may_name = ino in unnamed and (is_owner or inode.is_dir or inode.nlink == 1)
                    if may_name and (path := await find_path(ask, ino, top)) is not None:
                        paths[ino] = path
    except ShoalError as error:
        log.warning("the profile lacks paths and contended files: %s", error)
    return found, paths


async def paths_seen_by(
    who: m.Credentials, paths: Mapping[int, bytes], top: InodeId, ask: Ask, cached: Callable[[InodeId], m.Inode | None]
) -> dict[int, bytes]:
    """Return the paths as far as the user could list them: another user may have moved a file since the job used it.

    A path that cannot be checked in time is left out.
    """
    seen, asked = dict[int, bytes](), dict[InodeId, m.Inode]()

    async def inode_of(ino: InodeId) -> m.Inode:
        if ino not in asked:
            asked[ino] = cached(ino) or await stored_inode(ask, ino)
        return asked[ino]

    try:
        with trio.move_on_after(_ASKING_S):
            for ino, path in paths.items():
                with _unless_out_of_reach():
                    place = Place((InodeId(ino),))
                    for name in filter(None, reversed(path.split(b"/"))):
                        directory = await inode_of((await inode_of(place.inos[0])).parent)
                        place = place.within(Place.found_in(directory, name))
                    if place.inos[0] == top and (below := place.seen_by(who, top).below(top)):
                        seen[ino] = below[1:]
    except ShoalError as error:
        log.warning("the profile lacks paths: %s", error)
    return seen


@contextmanager
def _unless_out_of_reach() -> Iterator[None]:
    """Skip a file that was removed, or that the mount's grant does not cover."""
    try:
        yield
    except PosixError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE, errno.EACCES):
            raise
