"""Removes expired access keys, abandoned uploads, and the spare names that a gateway left when it ended.

Users can put anything into their directories of uploads, so each is swept with the rights of its user.
"""

import logging
import time
from typing import Final

import trio

from shoalfs.base.errors import UserError
from shoalfs.client.client import AsyncClient
from shoalfs.client.status import Entry
from shoalfs.s3.accounts import Accounts
from shoalfs.s3.keys import EXPIRING, AccessKeys
from shoalfs.s3.operations.placing import remove_noted
from shoalfs.s3.private import UPLOADS, PrivateDirectory

ABANDONED_S: Final = 7 * 24 * 3600  # since the last part came
INTERVAL_S: Final = 3600  # between two sweeps

log: Final = logging.getLogger("shoal.s3.uploads")


class Sweep:
    def __init__(self, files: AsyncClient, private: PrivateDirectory) -> None:
        self._files = files
        self._private = private
        self._accounts = Accounts()
        self._keys = AccessKeys(files)

    async def run(self) -> None:
        """Sweep until cancelled."""
        while True:
            try:
                removed = await self.remove_abandoned(time.time_ns() - ABANDONED_S * 1_000_000_000)
                if removed:
                    log.info("removed %d abandoned uploads", removed)
            except (OSError, UserError) as error:
                log.warning("cannot remove abandoned uploads, will retry: %s", error)
            try:
                await self.remove_expired(time.time())
            except (OSError, UserError) as error:
                log.warning("cannot remove expired access keys, will retry: %s", error)
            await trio.sleep(INTERVAL_S)

    async def remove_expired(self, now_s: float) -> None:
        """Remove access keys that have long expired, and the meters of those that any gateway has removed."""
        kept = {f"s3:{key_id}" for key_id in await self._keys.remove_expired(now_s)}
        self._files.shared.meters.forget(lambda job: job.startswith(f"s3:{EXPIRING}") and job not in kept)

    async def remove_abandoned(self, before_ns: int) -> int:
        """Remove what has not changed since this time, and log what cannot be removed. Returns how many uploads."""
        private = await self._private.find()
        removed = 0
        for entry in [] if private is None else await private.scandir(UPLOADS):
            if entry.status.is_dir and entry.name == str(entry.status.uid):
                try:
                    removed += await self._sweep_user(entry.name, before_ns)
                except OSError as error:
                    log.warning("cannot list the uploads of user %s, will retry: %s", entry.name, error)
        return removed

    async def _sweep_user(self, user: str, before_ns: int) -> int:
        files = self._files.as_user(*await self._accounts.find(user))
        home = await self._private.home(files)
        removed = 0
        for entry in await home.scandir("/"):
            if max(entry.status.mtime_ns, entry.status.ctime_ns) < before_ns:
                try:
                    await _remove(files, home, entry)
                    removed += 1
                except FileNotFoundError:
                    continue  # another gateway was faster
                except OSError as error:
                    log.warning("the upload %r of user %s cannot be removed: %s", entry.name, user, error)
        return removed


async def _remove(files: AsyncClient, home: AsyncClient, entry: Entry) -> None:
    if entry.status.is_dir:
        await home.remove_tree(entry.raw_name)
    elif entry.status.is_symlink:
        await remove_noted(files, home, entry.raw_name)
    else:
        await home.unlink(entry.raw_name)
