"""Sites: one page for each filesystem of the cluster. That of a further one is below ``fs/NAME/``."""

import logging
import re
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.cli.ui.browsing import Browsing
from shoalfs.cli.ui.site import Access, Site
from shoalfs.cli.ui.watch import Watch
from shoalfs.host.connection import Reach, connect, further_of
from shoalfs.s3.http.head import Head
from shoalfs.s3.http.incoming import Incoming
from shoalfs.s3.messages import Response

log: Final = logging.getLogger("shoal.ui")

_FURTHER: Final = re.compile(r"/[^/]*/(fs/([^/]+)/)")
_TABLE_S: Final = 10.0


class Sites:
    """A handler of :class:`~shoalfs.s3.http.server.HttpServer`. ``state``: as for :class:`Watch`."""

    def __init__(self, access: Access, state: str | None) -> None:
        self._access = access
        self._state = state
        self._sites: dict[str, tuple[Site, Watch]] = {}  # by the name of a further filesystem; "": the page's own
        self.is_wanted = trio.Event()

    async def run(self, first: Reach, *, covers_all: bool, task_status: trio.TaskStatus[None]) -> None:
        """Watch the filesystems from the moment that ``is_wanted`` is set, until cancelled."""
        running: dict[tuple[str, bytes], trio.CancelScope] = {}
        async with trio.open_nursery() as nursery:
            await nursery.start(self._watch, "", first)
            task_status.started()
            await self.is_wanted.wait()
            while covers_all and first.config:
                found = {(one.filesystem, one.cluster_id): one for one in await _further(first)}
                for key in running.keys() - found.keys():
                    running.pop(key).cancel()
                    del self._sites[key[0]]
                for key in (key for key in found if key not in running):
                    running[key] = await nursery.start(self._watch, key[0], found[key])
                await trio.sleep(_TABLE_S)

    async def _watch(self, name: str, reach: Reach, *, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        with trio.CancelScope() as scope:
            async with connect(reach) as operator:
                watch = Watch(reach, operator, self._state)
                watch.is_wanted = self.is_wanted
                self._sites[name] = Site(self._access, watch, Browsing(operator), f"fs/{name}/" if name else ""), watch
                task_status.started(scope)
                await watch.run()

    async def answer(self, request: Head, body: Incoming, request_id: str) -> Response:
        found = _FURTHER.match(request.path)
        site, _ = self._sites.get(found[2] if found else "", self._sites[""])
        response = await site.answer(request, body, request_id)
        if len(self._sites) > 1 and "Version" in response.headers:  # the state, which only the secret gives
            words = (f"{name or FIRST}={watch.word}" for name, (_, watch) in self._sites.items())
            return replace(response, headers={**response.headers, "Filesystems": ",".join(words)})
        return response

    def refuse(self, error: Exception, path: str, request_id: str) -> Response:
        return self._sites[""][0].refuse(error, path, request_id)


async def _further(first: Reach) -> list[Reach]:
    """By this machine's copy of the table, while the first filesystem does not answer."""
    for asks in (True, False):
        try:
            return await trio.to_thread.run_sync(partial(further_of, first, asks=asks), abandon_on_cancel=True)
        except (ShoalError, UserError, OSError) as error:
            log.debug("cannot read the table of filesystems: %s", error)
    return []
