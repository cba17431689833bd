"""Sites: one page for each filesystem of the cluster. That of a further one is below ``fs/NAME/``."""

import logging
import re
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Final

import trio

from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.filesystems import FIRST
from shoalfs.cli.ui.browsing import Browsing
from shoalfs.cli.ui.site import Access, Site
from shoalfs.cli.ui.watch import Named, Watch
from shoalfs.host.connection import Reach, connect, further_of
from shoalfs.s3.http.head import Head
from shoalfs.s3.http.incoming import Incoming
from shoalfs.s3.messages import Response

log: Final = logging.getLogger("shoal.ui")

_FURTHER: Final = re.compile(r"(/[^/]*/)fs/([^/]+)/(.*)")
_TABLE_S: Final = 10.0


class Sites:
    """A handler of :class:`~shoalfs.s3.http.server.HttpServer`. ``cluster``: as for :class:`Watch`."""

    def __init__(self, access: Access, cluster: Named) -> None:
        self._access = access
        self._cluster = cluster
        self._own = FIRST
        self._sites: dict[str, tuple[Site, Watch]] = {}  # by the name of a further filesystem; "": the page's own
        self.is_wanted = trio.Event()

    async def run(self, first: Reach, *, covers_all: bool, task_status: trio.TaskStatus[None]) -> None:
        """Watch the filesystems from the moment that ``is_wanted`` is set, until cancelled."""
        running: dict[tuple[str, bytes], trio.CancelScope] = {}
        self._own = first.filesystem or FIRST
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
                watch = Watch(reach, operator, self._cluster)
                watch.is_wanted = self.is_wanted
                self._sites[name] = Site(self._access, watch, Browsing(operator)), watch
                task_status.started(scope)
                await watch.run()

    async def answer(self, request: Head, body: Incoming, request_id: str) -> Response:
        """A filesystem that does not exist has the page's files, too, so that the page can say so."""
        name = ""
        if found := _FURTHER.fullmatch(request.path):
            secret, name, rest = found.groups()
            is_missing = name not in self._sites and rest.startswith("api/")
            request = request._replace(path=secret + ("api/missing" if is_missing else rest))
        site, _ = self._sites.get(name, self._sites[""])
        response = await site.answer(request, body, request_id)
        is_told = "Version" in response.headers or response.status == HTTPStatus.NOT_FOUND  # only with the secret
        if is_told and (len(self._sites) > 1 or name):
            words = (f"{name or self._own}={watch.word}" for name, (_, watch) in self._sites.items())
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
