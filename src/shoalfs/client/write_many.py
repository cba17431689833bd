"""Writes many whole files, with requests that each carry all that are in progress.

New files are created under the lease of their directory, and committed together. Files that exist are fetched together,
so that opening them takes no request, and are written with O_SYNC, which needs no lease: their commits and their chunks
share requests as those of any tasks do.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from shoalfs.base.buffers import Buffer
from shoalfs.base.errors import ShoalError
from shoalfs.base.limits import FETCH_BATCH_MAX, GET_MANY_CHUNK_BYTES_MAX
from shoalfs.client.find_many import find_many
from shoalfs.client.paths import Path
from shoalfs.client.read_many import learn
from shoalfs.fs.base.gather import all_of
from shoalfs.mds.messages import Inode

if TYPE_CHECKING:
    from shoalfs.client.client import AsyncClient


async def write_many(
    client: AsyncClient, files: Iterable[tuple[Path, Buffer]], *, mode: int, durable: bool
) -> list[OSError | None]:
    """See :meth:`AsyncClient.write_many`."""

    async def write(path: Path, data: Buffer, exists: bool) -> OSError | None:
        is_synced = exists and len(data) <= GET_MANY_CHUNK_BYTES_MAX
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | (os.O_SYNC if is_synced else 0)
        try:
            async with await client.open(path, flags, mode, commit_at_close=True) as file:
                await file.write_at(0, data)
                if durable:
                    await file.sync()
        except OSError as error:
            return error
        return None

    results: list[OSError | None] = []
    left = iter(files)
    while batch := list(islice(left, FETCH_BATCH_MAX)):
        existing = await _existing(client, [path for path, _ in batch])
        results += await all_of([partial(write, *file, exists) for file, exists in zip(batch, existing, strict=True)])
    return results


async def _existing(client: AsyncClient, paths: list[Path]) -> list[bool]:
    with suppress(ShoalError):  # then each file is looked up by itself, and has its own error
        found = await find_many(client.shared, client.user, paths, follow=True, with_data=True)
        await learn(client.shared, found)
        return [isinstance(one, Inode) for one in found]
    return [False] * len(paths)
