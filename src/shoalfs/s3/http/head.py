"""Request lines, headers and chunked bodies, parsed by llhttp (httptools). Pure.

llhttp refuses what lets two programs disagree on where a request ends: Content-Length twice or beside
Transfer-Encoding, folded headers, spaces before a colon, lines without CR, chunk sizes that are none. What it leaves to
its caller is checked here.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

import httptools

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.limits import HEAD_BYTES_MAX, HEADERS_MAX

_ONLY_ONCE: Final = frozenset({"authorization", "content-type", "host", "x-amz-content-sha256", "x-amz-date"})
_CHUNKED: Final = b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"


class Head(NamedTuple):
    """The request line and the headers. Names of headers are lower case; values are decoded from UTF-8, and bytes that
    are none are kept as os.fsdecode keeps them."""

    method: str
    path: str  # as it was sent, in percent-encoding
    query: str
    headers: Mapping[str, str]
    is_http_1_0: bool
    keeps_alive: bool
    size_bytes: int | None  # of the body; None: it comes in chunks
    chunks: ChunkedTransfer | None

    @property
    def has_length(self) -> bool:
        """Whether the client says something of a body. Without that it has none."""
        return self.chunks is not None or "content-length" in self.headers

    @property
    def expects_continue(self) -> bool:
        """Whether the client waits for an answer before it sends the body."""
        return self.headers.get("expect", "").lower() == "100-continue" and not self.is_http_1_0


class ChunkedTransfer:
    """The body of a request with Transfer-Encoding: chunked."""

    def __init__(self) -> None:
        self._events = _Events()
        self._parser = httptools.HttpRequestParser(self._events)
        _feed(self._parser, _CHUNKED)  # not the client's head: if that asks for an upgrade, llhttp sees no body
        self._framing_bytes = 0  # since the last piece of the body

    def feed(self, data: bytes) -> list[bytes]:
        """What of the body is in ``data``. Raises S3Error if that is wrong."""
        pieces: list[bytes] = []
        self._events.body = pieces
        _feed(self._parser, data)
        self._framing_bytes = 0 if pieces else self._framing_bytes + len(data)
        if self._framing_bytes > HEAD_BYTES_MAX:
            raise S3Error(Code.InvalidRequest, "The body has endless chunk extensions or trailers.")
        return pieces

    @property
    def is_complete(self) -> bool:
        return self._events.is_complete

    @property
    def has_more(self) -> bool:
        """Whether the next request has begun in what was fed. It is lost, so the connection must be closed."""
        return self._events.has_more


class _Events:
    """What the parser reports."""

    def __init__(self) -> None:
        self.target = b""
        self.headers: list[tuple[bytes, bytes]] = []
        self.body: list[bytes] = []
        self.has_headers = False
        self.is_complete = False
        self.has_more = False

    def on_message_begin(self) -> None:
        self.has_more = self.is_complete

    def on_url(self, target: bytes) -> None:
        self.target += target

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.has_headers:  # otherwise it is a trailer, which HTTP lets a server ignore
            self.headers.append((name, value))

    def on_headers_complete(self) -> None:
        self.has_headers = True

    def on_body(self, piece: bytes) -> None:
        self.body.append(piece)

    def on_message_complete(self) -> None:
        self.is_complete = True


def parse(text: bytes) -> Head:
    """Parse ``text``, which ends with the empty line behind the headers. Raises S3Error if it is no request."""
    events = _Events()
    parser = httptools.HttpRequestParser(events)
    _feed(parser, text)
    if not events.has_headers or events.has_more:
        raise _wrong("it is not complete")
    headers = _headers(events.headers)
    version = parser.get_http_version()
    if version not in ("1.0", "1.1"):
        raise _wrong(f"HTTP/{version} is not supported")
    if "host" not in headers and version == "1.1":
        raise _wrong("the header Host is missing")
    encoding = headers.get("transfer-encoding")
    if encoding is not None and (encoding.lower() != "chunked" or version == "1.0"):
        raise _wrong("only the transfer encoding chunked is supported")
    path, query = _split(events.target.decode("ascii"), headers)
    return Head(
        method=parser.get_method().decode("ascii"),
        path=path,
        query=query,
        headers=headers,
        is_http_1_0=version == "1.0",
        keeps_alive=_keeps_alive(headers.get("connection", ""), version),
        size_bytes=int(headers.get("content-length", "0")) if encoding is None else None,
        chunks=None if encoding is None else ChunkedTransfer(),
    )


def _feed(parser: httptools.HttpRequestParser, data: bytes) -> None:
    try:
        parser.feed_data(data)
    except httptools.HttpParserUpgrade:  # the upgrade is ignored; the request itself is complete
        pass
    except httptools.HttpParserError as error:
        raise _wrong(str(error)) from error


def _wrong(what: str) -> S3Error:
    return S3Error(Code.InvalidRequest, f"The HTTP request is not valid: {what}.")


def _headers(received: list[tuple[bytes, bytes]]) -> dict[str, str]:
    if len(received) > HEADERS_MAX:
        raise S3Error(Code.RequestHeaderSectionTooLarge, f"More than {HEADERS_MAX} headers.")
    headers: dict[str, str] = {}
    for raw_name, raw_value in received:
        name, value = raw_name.decode("ascii").lower(), raw_value.decode(errors="surrogateescape").strip(" \t")
        if name not in headers:
            headers[name] = value
        elif name in _ONLY_ONCE:
            raise _wrong(f"the header {name} comes twice")
        else:
            headers[name] += f",{value}"
    return headers


def _split(target: str, headers: dict[str, str]) -> tuple[str, str]:
    """Path and query. A target may be a whole URL, whose host then counts."""
    if not target.startswith("/"):
        scheme, separator, rest = target.partition("://")
        if not separator or scheme.lower() not in ("http", "https"):
            raise _wrong("its target is not a path")
        cut = min((at for at in (rest.find("/"), rest.find("?")) if at >= 0), default=len(rest))
        headers["host"], target = rest[:cut], "/" + rest[cut:].removeprefix("/")
    path, _, query = target.partition("?")
    return path, query


def _keeps_alive(connection: str, version: str) -> bool:
    wishes = {wish.strip().lower() for wish in connection.split(",")}
    return "close" not in wishes and (version == "1.1" or "keep-alive" in wishes)
