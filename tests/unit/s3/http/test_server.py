"""The HTTP server, with clients that behave and others."""

import socket
import ssl
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest
import trio
import trustme

from shoalfs.s3.errors import S3Error
from shoalfs.s3.http.head import Head
from shoalfs.s3.http.incoming import Incoming
from shoalfs.s3.http.server import HttpServer
from shoalfs.s3.http.tls import ServerCertificate
from shoalfs.s3.limits import HEAD_BYTES_MAX, Limits
from shoalfs.s3.messages import Response

PIECE = bytes(range(256)) * 1024


@dataclass
class Echo:
    """Answers with what the request's path says."""

    closed: list[str] = field(default_factory=list)
    seen: list[str] = field(default_factory=list)
    hold: trio.Event = field(default_factory=trio.Event)

    async def answer(self, request: Head, body: Incoming, request_id: str) -> Response:
        self.seen.append(request.path)

        async def close() -> None:
            self.closed.append(request.path)

        match request.path:
            case "/echo":
                received = b""
                while piece := await body.receive():
                    received += piece
                return Response(body=received, close=close)
            case "/deny":
                return Response(403, body=b"no")
            case "/pieces" | "/endless" | "/broken" | "/short":
                length = {"/pieces": 3 * len(PIECE), "/short": 9 * len(PIECE)}.get(request.path)
                return Response(body=self._pieces(request.path), size_bytes=length, close=close)
            case "/header":
                return Response(headers={"x-amz-meta-a": "b\r\nSet-Cookie: c\0d"}, close=close)
            case "/hold":
                await self.hold.wait()
            case "/fail":
                raise ZeroDivisionError
        return Response(204 if request.path == "/none" else 200, body=b"small", close=close)

    async def _pieces(self, path: str):
        if path == "/broken":
            raise OSError("the disk")
        for _ in range(3):
            yield memoryview(PIECE)
            await trio.lowlevel.checkpoint()

    def refuse(self, error: Exception, path: str, request_id: str) -> Response:
        return Response(error.status if isinstance(error, S3Error) else 500, body=type(error).__name__.encode())


@asynccontextmanager
async def serving(limits: Limits | None = None, certificate: ServerCertificate | None = None):
    echo = Echo()
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(HttpServer(echo, limits, certificate).serve, listeners)
        yield echo, listeners[0].socket.getsockname()[1], nursery
        nursery.cancel_scope.cancel()


async def receive_all(stream: trio.abc.ReceiveStream) -> bytes:
    received = b""
    with trio.fail_after(10):
        async for piece in stream:
            received += piece
    return received


async def talk(port: int, *parts: bytes) -> bytes:
    """Send ``parts`` one after the other, and return all that comes until the connection ends."""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        for part in parts:
            await stream.send_all(part)
            await trio.sleep(0.01)
        return await receive_all(stream)


def get(path: str, *headers: str, method: str = "GET") -> bytes:
    return "\r\n".join([f"{method} {path} HTTP/1.1", "Host: x", *headers, "", ""]).encode()


def last(path: str, *headers: str, method: str = "GET") -> bytes:
    return get(path, "Connection: close", *headers, method=method)


async def test_requests_that_come_together_are_answered_in_order():
    async with serving() as (echo, port, _):
        text = get("/echo", "Content-Length: 3", method="PUT") + b"abc" + get("/a") + last("/b")
        for parts in ([text], [text[at : at + 7] for at in range(0, len(text), 7)]):
            answers = await talk(port, *parts)
            assert answers.count(b"HTTP/1.1 200 OK\r\n") == 3
            assert answers.index(b"\r\n\r\nabc") < answers.index(b"\r\n\r\nsmall")
            assert answers.endswith(b"Connection: close\r\n" + answers.partition(b"Connection: close\r\n")[2])
        assert echo.seen == echo.closed == ["/echo", "/a", "/b"] * 2


async def test_a_body_in_chunks_is_received():
    async with serving() as (_, port, _):
        body = b"3\r\nabc\r\n5\r\ndefgh\r\n0\r\n\r\n"
        text = get("/echo", "Transfer-Encoding: chunked", method="PUT") + body
        answers = await talk(port, text, last("/a"))
        assert b"\r\n\r\nabcdefgh" in answers
        assert answers.endswith(b"small")


@pytest.mark.parametrize("body", [b"abc", b""])
async def test_the_client_that_asks_first_is_told_to_go_on(body):
    """Also if it has nothing to send: aws-cli 2.9 takes the next answer on this connection for headers otherwise."""
    async with serving() as (_, port, _), await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(last("/echo", f"Content-Length: {len(body)}", "Expect: 100-continue", method="PUT"))
        wanted = b"HTTP/1.1 100 Continue\r\n\r\n"
        received = b""
        while len(received) < len(wanted):
            received += await stream.receive_some(len(wanted) - len(received))
        assert received == wanted
        await stream.send_all(body)
        assert (await receive_all(stream)).endswith(b"\r\n\r\n" + body)


@pytest.mark.parametrize("size_bytes", [3, 0])
async def test_the_client_that_asks_first_may_be_refused(size_bytes):
    async with serving() as (_, port, _):
        asking = ("Expect: 100-continue", f"Content-Length: {size_bytes}")
        answer = await talk(port, get("/deny", *asking, method="PUT"))
        assert answer.startswith(b"HTTP/1.1 403 ")
        assert b"Connection: close" in answer


async def test_a_client_whose_body_is_refused_still_gets_the_answer():
    """It sends 8 MiB before it reads. Closing at once would reset the connection, and the answer would be lost."""
    async with serving() as (_, port, _):
        answer = await talk(port, get("/deny", f"Content-Length: {32 * len(PIECE)}", method="PUT"), *[PIECE] * 32)
        assert answer.startswith(b"HTTP/1.1 403 ")
        assert answer.endswith(b"no")


async def test_a_small_body_that_nobody_reads_is_skipped():
    async with serving() as (_, port, _):
        answers = await talk(port, get("/deny", "Content-Length: 3", method="PUT") + b"abc" + last("/a"))
        assert answers.startswith(b"HTTP/1.1 403 ")
        assert answers.endswith(b"small")


async def test_large_answers_come_in_pieces():
    async with serving() as (echo, port, _):
        answer = await talk(port, last("/pieces"))
        assert b"Content-Length: %d\r\n" % (3 * len(PIECE)) in answer
        assert answer.endswith(b"\r\n\r\n" + 3 * PIECE)
        answer = await talk(port, last("/endless"))
        assert b"Transfer-Encoding: chunked\r\n" in answer
        assert answer.endswith(b"\r\n\r\n" + 3 * (b"40000\r\n" + PIECE + b"\r\n") + b"0\r\n\r\n")
        answer = await talk(port, get("/endless").replace(b"HTTP/1.1", b"HTTP/1.0"))
        assert answer.endswith(b"\r\n\r\n" + 3 * PIECE)
        assert echo.closed == ["/pieces", "/endless", "/endless"]


async def test_head_has_the_headers_of_get():
    async with serving() as (echo, port, _):
        answers = await talk(port, get("/pieces", method="HEAD") + get("/a", method="HEAD") + last("/none"))
        assert b"Content-Length: %d\r\n" % (3 * len(PIECE)) in answers
        assert b"Content-Length: 5\r\n" in answers
        assert b"small" not in answers
        assert answers.count(b"Content-Length") == 2  # 204 has none
        assert echo.closed == ["/pieces", "/a", "/none"]


async def test_an_answer_that_fails_before_its_first_byte_is_an_error():
    async with serving() as (echo, port, _):
        answers = await talk(port, get("/broken") + last("/fail"))
        assert answers.count(b"HTTP/1.1 500 ") == 2
        assert b"\r\n\r\nOSError" in answers
        assert echo.closed == ["/broken"]


async def test_an_answer_that_is_too_short_ends_the_connection():
    async with serving() as (_, port, _):
        answer = await talk(port, get("/short") + get("/a"))
        assert answer.endswith(b"\r\n\r\n" + 3 * PIECE)


async def test_text_of_users_makes_no_header():
    async with serving() as (_, port, _):
        assert b"\r\nx-amz-meta-a: b  Set-Cookie: c d\r\n" in await talk(port, last("/header"))


@pytest.mark.parametrize(
    ("text", "status"),
    [
        (b"nonsense\r\n\r\n", b"400"),
        (get("/a", "Content-Length: 3", "Transfer-Encoding: chunked", method="PUT"), b"400"),
        (get("/a", "A: " + "b" * HEAD_BYTES_MAX), b"400"),
        (get("/echo", "Transfer-Encoding: chunked", method="PUT") + b"xyz\r\n", b"400"),
    ],
)
async def test_a_wrong_request_is_refused_and_ends_the_connection(text, status):
    async with serving() as (_, port, _):
        answer = await talk(port, text + get("/a"))
        assert answer.startswith(b"HTTP/1.1 " + status)
        assert answer.count(b"HTTP/1.1 ") == 1


FAST = Limits(connections=3, idle_s=0.1, head_s=0.2, silence_s=0.2, discard_s=0.2, end_s=0.3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("text", "status"),
    [
        (b"", b""),
        (b"GET / HT", b""),
        (get("/echo", "Content-Length: 3", method="PUT") + b"ab", b"HTTP/1.1 400 "),
        (get("/pieces") * 100, b"HTTP/1.1 200 "),
    ],
    ids=["says nothing", "stops in its headers", "stops in its body", "takes nothing"],
)
async def test_a_client_that_stops_loses_its_connection(text, status):
    async with serving(FAST) as (_, port, _):
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            await stream.send_all(text)
            await trio.sleep(0.6)
            try:
                assert (await receive_all(stream)).startswith(status)
            except trio.BrokenResourceError:
                assert text.startswith(get("/pieces"))
        assert (await talk(port, last("/a"))).endswith(b"small")


async def test_a_client_that_goes_away_leaves_nothing_open():
    async with serving(FAST) as (echo, port, _):
        for text in (get("/pieces"), get("/echo", "Content-Length: 9", method="PUT") + b"ab"):
            client = socket.create_connection(("127.0.0.1", port))
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            client.sendall(text)
            client.close()  # with a reset
        await trio.sleep(0.05)
        assert (await talk(port, last("/a"))).endswith(b"small")
        assert set(echo.closed) == {"/pieces", "/a"} & set(echo.seen)


async def test_an_idle_connection_makes_room_for_a_new_one():
    slow = Limits(connections=3)
    async with serving(slow) as (_, port, _):
        idle = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(3)]
        for stream in idle:
            await stream.send_all(get("/a"))
            await stream.receive_some()
        with trio.fail_after(5):
            assert (await talk(port, last("/a"))).endswith(b"small")
        assert await receive_all(idle[0]) == b""
        await idle[2].send_all(last("/a"))
        assert (await receive_all(idle[2])).endswith(b"small")
        for stream in idle:
            await stream.aclose()


async def test_those_who_send_slowly_keep_nobody_out():
    async with serving(Limits(connections=3)) as (_, port, _):
        slow = [await trio.open_tcp_stream("127.0.0.1", port) for _ in range(3)]
        for stream in slow:
            await stream.send_all(b"GET / HT")
        await trio.sleep(0.05)
        with trio.fail_after(5):
            assert (await talk(port, last("/a"))).endswith(b"small")
        for stream in slow:
            await stream.aclose()


async def test_a_connection_that_has_to_go_begins_no_other_request():
    async with (
        serving(Limits(connections=1)) as (echo, port, nursery),
        await trio.open_tcp_stream("127.0.0.1", port) as busy,
    ):
        await busy.send_all(get("/hold") + get("/never"))
        while not echo.seen:
            await trio.sleep(0.01)
        nursery.start_soon(talk, port, last("/a"))
        await trio.sleep(0.05)
        echo.hold.set()
        assert (await receive_all(busy)).endswith(b"small")
        while len(echo.seen) < 2:
            await trio.sleep(0.01)
        assert echo.seen == ["/hold", "/a"]


async def test_requests_under_way_are_finished_when_the_server_ends():
    async with (
        serving(Limits(end_s=5)) as (echo, port, nursery),
        await trio.open_tcp_stream("127.0.0.1", port) as idle,
        await trio.open_tcp_stream("127.0.0.1", port) as busy,
    ):
        await busy.send_all(get("/hold"))
        while not echo.seen:
            await trio.sleep(0.01)
        with trio.CancelScope(shield=True):
            nursery.cancel_scope.cancel()
            assert await receive_all(idle) == b""
            echo.hold.set()
            answer = await receive_all(busy)
            assert answer.endswith(b"small")
            assert b"Connection: close" in answer


async def test_a_request_that_takes_too_long_does_not_keep_the_server():
    async with serving(FAST) as (echo, port, nursery), await trio.open_tcp_stream("127.0.0.1", port) as busy:
        await busy.send_all(get("/hold"))
        while not echo.seen:
            await trio.sleep(0.01)
        began = trio.current_time()
        nursery.cancel_scope.cancel()
    assert trio.current_time() - began < 2


async def test_tls_takes_a_renewed_certificate(tmp_path):
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"

    def renew() -> ssl.SSLContext:
        authority = trustme.CA()
        issued = authority.issue_cert("127.0.0.1")
        issued.cert_chain_pems[0].write_to_path(cert)
        issued.private_key_pem.write_to_path(key)
        key.chmod(0o600)
        context = ssl.create_default_context()
        authority.configure_trust(context)
        return context

    contexts = [renew()]
    async with serving(certificate=ServerCertificate(str(cert), str(key))) as (_, port, _):
        for _ in range(2):
            async with await trio.open_ssl_over_tcp_stream(
                "127.0.0.1", port, ssl_context=contexts[-1], https_compatible=True
            ) as stream:
                await stream.send_all(get("/echo", f"Content-Length: {len(PIECE)}", method="PUT") + PIECE)
                await stream.send_all(last("/pieces"))
                answers = await receive_all(stream)
                assert answers.count(PIECE) == 4
            contexts.append(renew())
        assert b"HTTP" not in await talk(port, last("/a"))  # only an alert, since that was no TLS
        async with await trio.open_ssl_over_tcp_stream("127.0.0.1", port, ssl_context=contexts[-1]) as stream:
            await stream.send_all(get("/a"))
            assert (await stream.receive_some()).endswith(b"small")
            with trio.fail_after(5):
                await stream.aclose()  # with TLS's own goodbye, which is answered
