"""Looks up many names with one request, and caches what the reply leases."""

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import UnknownMethod
from shoalfs.fs.meta.metadata_cache import MetadataCache
from shoalfs.mds import messages as m


async def lookup_many(metadata: MetadataCache, request: m.LookupMany) -> tuple[tuple[m.Found, ...], Buffer]:
    """The answers to the first of the names, as many as fit one reply, and its payload. Raises ShoalError:
    UnknownMethod if the server is too old for it."""
    cache = metadata.cache
    with cache.asking() as asking:
        answer, payload = await metadata.read(m.LOOKUP_MANY, request)
        if not answer.is_settled:
            raise UnknownMethod
        for (parent, name), item in zip(request.items, answer.items, strict=False):
            if item.name_leased:
                cache.learn_name(asking, parent, name, None if item.inode is None else item.inode.ino)
        cache.learn_inodes(asking, [item.inode for item in answer.items if item.leased and item.inode is not None])
    return answer.items, payload
