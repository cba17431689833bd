"""Looks up many paths together: one request for each level of directories that is not cached."""

import errno
import os
from collections.abc import Sequence
from functools import partial
from typing import Final

from shoalfs.base.errors import PosixError, SessionGone, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX, PATH_BYTES_MAX
from shoalfs.client.paths import Path
from shoalfs.client.shared import Shared
from shoalfs.fs.base.gather import settle_all
from shoalfs.fs.meta.lease_table import Name
from shoalfs.fs.meta.metadata_cache import FetchedFile
from shoalfs.mds import messages as m
from shoalfs.mds.client import permission

AT_A_TIME: Final = 64  # files that are looked up, read or written by themselves

_DEPTH_MAX: Final = 64  # deeper paths are walked by themselves, which bounds the recursion


async def find_many(
    shared: Shared, who: m.Credentials, paths: Sequence[Path], *, follow: bool, with_data: bool = False
) -> list[m.Inode | ShoalError]:
    """What each path leads to. An inode may lack what others have written and not committed, if it is not cached.
    ``with_data``: bytes that lie in the metadata come along, into ``shared.fetched``."""
    found: dict[int, m.Inode | ShoalError] = {}
    below: dict[bytes, list[tuple[int, bytes]]] = {}  # of each directory: the paths that end in it, and their names
    for index, path in enumerate(paths):
        raw = os.fsencode(path)
        above, _, name = raw.rpartition(b"/")
        is_odd = name in (b"", b".", b"..") or 0 in raw or len(raw) > PATH_BYTES_MAX or raw.count(b"/") > _DEPTH_MAX
        if is_odd:
            found[index] = await _walk(shared, who, raw, follow=follow)
        else:
            below.setdefault(above, []).append((index, name))
    asked: dict[Name, list[int]] = {}
    for parent, children in zip(await _directories(shared, who, list(below)), below.values(), strict=True):
        for index, name in children:
            if isinstance(parent, ShoalError):
                found[index] = parent
            elif (known := _known(shared, parent.ino, name)) is not None:
                found[index] = known
            else:
                asked.setdefault((parent.ino, name), []).append(index)
    names = list(asked)
    done = 0
    while done < len(names):
        for answer in await _look_up(shared, who, names[done : done + FETCH_BATCH_MAX], with_data=with_data):
            for index in asked[names[done]]:
                found[index] = answer
            done += 1
    if follow and (links := [index for index, one in found.items() if isinstance(one, m.Inode) and one.is_symlink]):
        walks = [partial(shared.walker.inode, who, paths[index]) for index in links]
        found.update(zip(links, await settle_all(walks, AT_A_TIME), strict=True))
    return [found[index] for index in range(len(paths))]


async def _walk(shared: Shared, who: m.Credentials, path: bytes, *, follow: bool) -> m.Inode | ShoalError:
    try:
        return await shared.walker.inode(who, path, follow=follow)
    except PosixError as error:
        return error


async def _directories(shared: Shared, who: m.Credentials, paths: Sequence[bytes]) -> list[m.Inode | ShoalError]:
    """Find each path, as a directory in which the user may look up names."""
    if len(paths) > 1:
        return [_searched(who, one) for one in await find_many(shared, who, paths, follow=True)]
    return [_searched(who, await _walk(shared, who, path, follow=True)) for path in paths]


def _searched(who: m.Credentials, found: m.Inode | ShoalError) -> m.Inode | ShoalError:
    if isinstance(found, m.Inode):
        if not found.is_dir:
            return PosixError(errno.ENOTDIR)
        try:
            permission.check(who, found, permission.EXECUTE)
        except PosixError as error:
            return error
    return found


def _known(shared: Shared, parent: InodeId, name: bytes) -> m.Inode | ShoalError | None:
    """What is cached of a name. None: it must be looked up."""
    ino = shared.metadata.cached_name(parent, name)
    if ino is None and shared.metadata.left_s():
        return PosixError(errno.ENOENT)
    return shared.metadata.known(ino) if isinstance(ino, int) else None


async def _look_up(
    shared: Shared, who: m.Credentials, names: Sequence[Name], *, with_data: bool
) -> Sequence[m.Inode | ShoalError]:
    """The first of these names, as many as fit one reply."""
    try:
        return await _ask(shared, m.LookupMany(who, tuple(names), with_data, shared.metadata.session))
    except SessionGone:  # single lookups continue under the next session
        return await settle_all([partial(shared.vfs.lookup, who, parent, name) for parent, name in names], AT_A_TIME)


async def _ask(shared: Shared, request: m.LookupMany) -> list[m.Inode | ShoalError]:
    """Send one request, and keep the bytes that come along."""
    items, payload = await shared.metadata.lookup_many(request)
    start = 0
    for item in items:
        inode = item.inode
        if request.want_data and inode is not None and inode.size_bytes == item.data_bytes and inode.is_file:
            shared.fetched.put(inode.ino, FetchedFile(inode, bytes(payload[start : start + item.data_bytes]), ()))
        start += item.data_bytes
    return [PosixError(item.errno or errno.ENOENT) if item.inode is None else item.inode for item in items]
