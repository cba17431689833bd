"""Finds the files that a program has named as its next ones: one request for each level of directories that is not
cached.

The result only says what to fetch. So whatever is unusual is left out, and found by the program's own open: symbolic
links, `..`, names that do not exist.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX
from shoalfs.fs.meta.lease_table import Name
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.mds import messages as m


class NamedFile(NamedTuple):
    ino: InodeId
    directory: InodeId
    name: bytes


async def find_files(
    metadata: MetadataCache,
    who: m.Credentials,
    directory: InodeId,
    paths: Iterable[bytes],
    is_done: Callable[[InodeId, bytes], bool] = lambda directory, name: False,
) -> list[NamedFile]:
    """The regular files among ``paths``, which are relative to ``directory``, unless ``is_done``. Raises
    ShoalError."""
    files: list[NamedFile] = []
    level = [(directory, path) for path in paths]
    while level:
        steps = [(parent, *path.partition(b"/")[::2]) for parent, path in level]
        steps = [(parent, name, rest) for parent, name, rest in steps if rest or not is_done(parent, name)]
        inodes = await _inodes(metadata, who, [(parent, name) for parent, name, _ in steps])
        level = []
        for parent, name, rest in steps:
            inode = inodes.get((parent, name))
            if inode is not None and inode.is_dir and rest:
                level.append((inode.ino, rest))
            elif inode is not None and inode.is_file and not rest:
                files.append(NamedFile(inode.ino, parent, name))
    return files


async def _inodes(metadata: MetadataCache, who: m.Credentials, names: Sequence[Name]) -> dict[Name, m.Inode | None]:
    found: dict[Name, m.Inode | None] = {}
    unknown: list[Name] = []
    for parent, name in dict.fromkeys(names):
        if name in (b"", b".", b"..") or (ino := metadata.cached_name(parent, name)) is None:
            continue
        found[parent, name] = metadata.known(ino) if isinstance(ino, int) else None
        if found[parent, name] is None:
            unknown.append((parent, name))
    await metadata.readers.lease(filter(metadata.readers.missed, dict(unknown)))
    while unknown:
        request = m.LookupMany(who, tuple(unknown[:FETCH_BATCH_MAX]), session=metadata.session)
        items, _ = await metadata.lookup_many(request)
        found.update(zip(unknown, [item.inode for item in items], strict=False))
        del unknown[: max(1, len(items))]
    return found
