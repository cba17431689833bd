"""Site: answers the browser. Every path begins with the secret, and only GET and HEAD exist.

The secret is in the path and not in a cookie, which browsers would also send to other ports of the same host.
"""

import hmac
import logging
import math
import re
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import unquote_to_bytes

import trio
import xxhash

from shoalfs.base.bounded_dict import BoundedDict
from shoalfs.base.errors import ShoalError, UserError
from shoalfs.base.ids import InodeId
from shoalfs.cli.ui import view
from shoalfs.cli.ui.browsing import Browsing
from shoalfs.cli.ui.watch import Watch
from shoalfs.mds.messages import AccountKind
from shoalfs.s3.errors import S3Error
from shoalfs.s3.http.head import Head
from shoalfs.s3.http.incoming import Incoming
from shoalfs.s3.messages import Response

log: Final = logging.getLogger("shoal.ui")

_STATIC: Final = Path(__file__).with_name("static")
_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_JSON: Final = "application/json"
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([^:]+))(?::[0-9]{1,5})?")
_SHARED_S: Final = 2.0  # for so long an answer also serves other browsers
_FIRST_STATE_S: Final = 2.0
_SHARED_MAX: Final = 64
_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


@dataclass(frozen=True)
class Access:
    """Decides which requests of browsers are answered.

    ``hosts``: the names by which browsers may call the server, in lower case; with any port, for tunnels.
    """

    secret: str
    scheme: str
    hosts: Collection[str]

    def refusal(self, request: Head) -> str:
        """Why the request gets nothing; empty if it is allowed."""
        host = request.headers.get("host", "").lower()
        found = _HOST.fullmatch(host)
        if found is None or (found[1] or found[2]) not in self.hosts:
            return "unknown host name: start `shoal ui` with --host NAME"
        if request.headers.get("origin") not in (None, f"{self.scheme}://{host}"):
            return "requests of other pages are refused"
        given = request.path[1:].partition("/")[0]
        if not (given.isascii() and hmac.compare_digest(given, self.secret)):
            return "open the whole address that `shoal ui` or `shoal up` has printed"
        return ""


@dataclass
class _Shared:
    asking: trio.Lock = field(default_factory=trio.Lock)
    body: bytes = b""
    at_s: float = -math.inf


class Site:
    """The page of one filesystem."""

    def __init__(self, access: Access, watch: Watch, browsing: Browsing) -> None:
        self._access = access
        self._watch = watch
        self._browsing = browsing
        self._shared = BoundedDict[tuple[str, str], _Shared](_SHARED_MAX)
        self._files = {
            str(path.relative_to(_STATIC)): _response(HTTPStatus.OK, path.read_bytes(), _TYPES[path.suffix])
            for path in _STATIC.rglob("*")
            if path.suffix in _TYPES
        }

    async def answer(self, request: Head, body: Incoming, request_id: str) -> Response:
        if refusal := self._access.refusal(request):
            return _response(HTTPStatus.FORBIDDEN, refusal.encode())
        if request.method not in ("GET", "HEAD"):
            return _response(HTTPStatus.METHOD_NOT_ALLOWED, b"this page changes nothing", Allow="GET, HEAD")
        _, slash, name = request.path[1:].partition("/")
        if not slash:
            return _response(HTTPStatus.TEMPORARY_REDIRECT, b"", Location=f"/{self._access.secret}/")
        self._watch.is_wanted.set()
        if name == "api/state":
            return await self._state(request.query)
        if (ask := self._question(name, request.query)) is not None:
            return _response(HTTPStatus.OK, await self._ask_once((name, request.query), ask), _JSON)
        return self._files.get(name or "index.html") or _response(HTTPStatus.NOT_FOUND, b"not found")

    def refuse(self, error: Exception, path: str, request_id: str) -> Response:
        if isinstance(error, S3Error):  # of the parser
            return _response(error.status, b"not a valid request")
        if isinstance(error, ShoalError | UserError):
            return _response(HTTPStatus.BAD_GATEWAY, view.encode({"error": str(error)}), _JSON)
        log.error("a request failed", exc_info=error)
        return _response(HTTPStatus.INTERNAL_SERVER_ERROR, b"the log of `shoal ui` says why")

    async def _state(self, known: str) -> Response:
        """Answer with the newest state, or with null if the browser has that version (``known``) already.

        A page, which always names a version, takes a long wait for a server that hangs. So it waits only briefly for
        the first state.
        """
        with trio.move_on_after(_FIRST_STATE_S if known else math.inf):
            await self._watch.has_state.wait()
        version, state = xxhash.xxh3_64_hexdigest(self._watch.state), self._watch.state or b"null"
        return _response(HTTPStatus.OK, b"null" if known == version else state, _JSON, Version=version)

    def _question(self, name: str, query: str) -> Callable[[], Awaitable[object]] | None:
        if name == "api/directory":
            return partial(self._browsing.directory, unquote_to_bytes(query.encode(errors="surrogateescape")))
        if name == "api/path" and re.fullmatch("[0-9]{1,18}", query):
            return partial(self._browsing.path, InodeId(int(query)))
        if name == "api/profile":
            for session in self._watch.status.sessions if self._watch.status else ():
                if str(session.session) == query:
                    return partial(self._browsing.profile, session.session, session.client)
            raise UserError("this client has left")
        if name in ("api/users", "api/groups"):
            return partial(self._browsing.owners, AccountKind.USER if name == "api/users" else AccountKind.GROUP)
        if name == "api/quotas":
            return self._browsing.directory_quotas
        return {"api/snapshots": self._browsing.snapshots, "api/datasets": self._browsing.datasets}.get(name)

    async def _ask_once(self, key: tuple[str, str], ask: Callable[[], Awaitable[object]]) -> bytes:
        shared = self._shared[key] = self._shared.pop(key, _Shared())
        async with shared.asking:
            if trio.current_time() > shared.at_s + _SHARED_S:
                shared.body = view.encode(await ask())
                shared.at_s = trio.current_time()
            return shared.body


def _response(status: int, body: bytes, kind: str = "text/plain", **headers: str) -> Response:
    return Response(int(status), {**_HEADERS, "Content-Type": f"{kind}; charset=utf-8", **headers}, body)
