"""An S3 server in this process, on loopback, that answers with the errors that S3 documents when a test says so.

It keeps objects in memory and checks no signature. ``faults`` are used up in order, each by the first request that it
is for; then all is well again.
"""

import re
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from email.utils import formatdate
from hashlib import md5
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape


@dataclass
class Fault:
    """Answer one request with ``status`` and the S3 error ``code``. ``cut``: end the connection instead; in the middle
    of the body if the status is 200. ``delay_s``: answer later. ``flip``: change a byte of the body. ``etag``: say
    this. ``halfway``: call this in the middle of the body. ``pause_s``: wait before each byte of its first half."""

    method: str
    status: int = 0
    code: str = ""
    cut: bool = False
    delay_s: float = 0.0
    pause_s: float = 0.0
    flip: bool = False
    etag: str = ""
    halfway: Callable[[], object] | None = None
    path: str = ""  # only of objects whose name has this in it


@dataclass
class Seen:
    method: str
    path: str
    headers: dict[str, str] = field(repr=False)


class ScriptedS3:
    """``with ScriptedS3() as server:`` gives the bucket ``bucket`` at ``server.endpoint``."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.headers: dict[str, dict[str, str]] = {}  # of objects
        self.faults: list[Fault] = []
        self.seen: list[Seen] = []
        self.ignores_conditions = False
        self.lock = threading.Lock()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (_Handler,), {"world": self}))
        self._server.daemon_threads = True
        self.endpoint = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.02})

    def __enter__(self) -> ScriptedS3:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def fault(self, method: str, path: str) -> Fault | None:
        with self.lock:
            for fault in self.faults:
                if fault.method == method and fault.path in path:
                    self.faults.remove(fault)
                    return fault
        return None

    def requests(self, method: str, path: str = "") -> int:
        return sum(seen.method == method and path in seen.path for seen in self.seen)


class _Handler(BaseHTTPRequestHandler):
    world: ScriptedS3
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_: object) -> None:
        pass

    def _serve(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length") or 0))
        url = urlsplit(self.path)
        name, query = unquote(url.path).removeprefix("/bucket").strip("/"), parse_qs(url.query, keep_blank_values=True)
        self.world.seen.append(Seen(self.command, self.path, {k.lower(): v for k, v in self.headers.items()}))
        fault = self.world.fault(self.command, self.path)
        if fault is not None:
            time.sleep(fault.delay_s)
            if fault.cut and not fault.status:
                self.close_connection = True
                return
            if fault.status >= 300:
                self._answer(fault.status, _error(fault.code))
                return
        getattr(self, f"_{self.command.lower()}")(name, query, body, fault)

    do_GET = do_PUT = do_HEAD = do_DELETE = do_POST = _serve  # noqa: N815 - names of http.server

    def _put(self, name: str, query: dict, body: bytes, fault: Fault | None) -> None:
        with self.world.lock:
            taken = name in self.world.objects and self.headers.get("if-none-match") == "*"
            if taken and not self.world.ignores_conditions:
                self._answer(412, _error("PreconditionFailed"))
                return
            if fault is not None and fault.flip:
                body = body[:-1] + bytes([body[-1] ^ 1])
            self.world.objects[name] = body
            self.world.headers[name] = {key: value for key, value in self.headers.items() if "-meta-" in key}
        self._answer(200, b"", {"ETag": f'"{fault.etag if fault and fault.etag else md5(body).hexdigest()}"'})

    def _get(self, name: str, query: dict, body: bytes, fault: Fault | None) -> None:
        if not name:
            self._list(query)
            return
        data = self.world.objects.get(name)
        if data is None:
            self._answer(404, _error("NoSuchKey"))
            return
        headers = {"ETag": f'"{md5(data).hexdigest()}"', "Last-Modified": formatdate(usegmt=True)}
        headers |= self.world.headers.get(name, {})
        status, wanted = 200, re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("range") or "")
        if wanted and int(wanted[1]) >= len(data):
            self._answer(416, _error("InvalidRange"))
            return
        if wanted:
            first, last = int(wanted[1]), min(int(wanted[2]), len(data) - 1)
            headers["Content-Range"] = f"bytes {first}-{last}/{len(data)}"
            status, data = 206, data[first : last + 1]
        if fault is not None and fault.flip:
            data = data[:-1] + bytes([data[-1] ^ 1])
        self._answer(status, data, headers, fault)

    _head = _get

    def _list(self, query: dict) -> None:
        prefix, after = query.get("prefix", [""])[0], query.get("start-after", [""])[0]
        delimiter = query.get("delimiter", [""])[0]
        entries, folders = [], set()
        for name, data in sorted(self.world.objects.items()):
            if not name.startswith(prefix) or name <= after:
                continue
            rest = name[len(prefix) :]
            if delimiter and delimiter in rest:
                folders.add(prefix + rest.partition(delimiter)[0] + delimiter)
                continue
            entries.append(
                f"<Contents><Key>{escape(name)}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified>"
                f'<ETag>"{md5(data).hexdigest()}"</ETag><Size>{len(data)}</Size></Contents>'
            )
        entries += [f"<CommonPrefixes><Prefix>{escape(folder)}</Prefix></CommonPrefixes>" for folder in sorted(folders)]
        text = f"<ListBucketResult><IsTruncated>false</IsTruncated>{''.join(entries)}</ListBucketResult>"
        self._answer(200, text.encode())

    def _delete(self, name: str, query: dict, body: bytes, fault: Fault | None) -> None:
        self.world.objects.pop(name, None)
        self._answer(204, b"")

    def _post(self, name: str, query: dict, body: bytes, fault: Fault | None) -> None:
        keys = re.findall(r"<Key>(.*?)</Key>", body.decode())
        for key in keys:
            self.world.objects.pop(key, None)
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        self._answer(200, f"<DeleteResult>{deleted}</DeleteResult>".encode())

    def _answer(
        self, status: int, data: bytes, headers: dict[str, str] | None = None, fault: Fault | None = None
    ) -> None:
        cut = fault is not None and fault.cut
        self.send_response(status)
        for key, value in (headers or {}).items():
            self.send_header(key, value)
        if status != 204 and not self.close_connection:  # an object's "Connection: close" stands for no length
            self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if self.command != "HEAD":
            half, pause_s = data[: len(data) // 2], fault.pause_s if fault else 0
            for piece in map(int.to_bytes, half) if pause_s else [half]:
                time.sleep(pause_s)
                self.wfile.write(piece)
            if fault is not None and fault.halfway is not None:
                fault.halfway()
            self.wfile.write(b"" if cut else data[len(data) // 2 :])
        self.close_connection = self.close_connection or cut


def _error(code: str) -> bytes:
    text = "<Message>said by the test</Message><AWSAccessKeyId>key-of-the-test</AWSAccessKeyId>"
    return f"<?xml version='1.0'?><Error><Code>{code}</Code>{text}</Error>".encode()
