"""Many files at once: what a mount asks one file after the other is one request for all of them to each server.

`client/read_many.py` and `client/write_many.py` read and write whole files in this way.
"""

import errno
from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import TYPE_CHECKING

from shoalfs.base.errors import PosixError, ShoalError
from shoalfs.base.ids import InodeId
from shoalfs.base.limits import FETCH_BATCH_MAX
from shoalfs.client.errors import as_os_error
from shoalfs.client.find_many import AT_A_TIME, find_many
from shoalfs.client.paths import Path
from shoalfs.client.shared import Shared
from shoalfs.client.status import FileStatus
from shoalfs.fs.base.gather import all_of, settle_all
from shoalfs.mds import messages as m

if TYPE_CHECKING:
    from shoalfs.client.client import AsyncClient


async def stat_many(
    shared: Shared, who: m.Credentials, paths: Sequence[Path], *, follow: bool
) -> list[FileStatus | OSError]:
    """See :meth:`AsyncClient.stat_many`."""
    found = await find_many(shared, who, paths, follow=follow)
    asked = [one for one in found if isinstance(one, m.Inode)]
    # Those that are not cached may have changed: then the leader is asked.
    settled = iter(await settle_all([partial(shared.vfs.attributes.getattr, one.ino) for one in asked], AT_A_TIME))
    results = [one if isinstance(one, ShoalError) else next(settled) for one in found]
    return [
        as_os_error(one, path) if isinstance(one, ShoalError) else FileStatus.of(one)
        for one, path in zip(results, paths, strict=True)
    ]


async def _xattrs(
    shared: Shared, who: m.Credentials, inos: Sequence[InodeId], name: bytes
) -> Sequence[bytes | ShoalError]:
    """The attribute of each, or the error."""
    values: list[bytes | ShoalError] = []
    while len(values) < len(inos):
        request = m.GetXattrMany(who, tuple(inos[len(values) :]), name)
        items = (await shared.metadata.read(m.GETXATTR_MANY, request)).body.items
        values += [PosixError(item.errno) if item.errno else item.value for item in items]
    return values


async def get_xattr_many(
    shared: Shared, who: m.Credentials, found: Sequence[FileStatus], name: bytes
) -> list[bytes | OSError | None]:
    """See :meth:`AsyncClient.get_xattr_many`."""
    having = [InodeId(one.ino) for one in found if one.xattr_bytes]
    batches = batched(having, FETCH_BATCH_MAX, strict=False)
    came = await all_of([partial(_xattrs, shared, who, batch, name) for batch in batches])
    values = iter([value for batch in came for value in batch])
    results: list[bytes | OSError | None] = []
    for one in found:
        value = next(values) if one.xattr_bytes else None
        if isinstance(value, ShoalError):
            results.append(None if value.errno == errno.ENODATA else as_os_error(value))
        else:
            results.append(value)
    return results


async def read_ranges(
    client: AsyncClient, ranges: Sequence[tuple[Path, int | None, int | None]]
) -> list[bytes | OSError]:
    """See :meth:`AsyncClient.read_ranges`."""
    return await all_of([partial(read_alone, client, *one) for one in ranges], AT_A_TIME)


async def read_alone(
    client: AsyncClient, path: Path, start: int | None = None, end: int | None = None
) -> bytes | OSError:
    try:
        return await client.read(path, start, end)
    except OSError as error:
        return error
