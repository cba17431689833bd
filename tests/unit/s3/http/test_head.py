"""What is a request, and where it ends."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.http import head
from shoalfs.s3.limits import HEAD_BYTES_MAX, HEADERS_MAX


def request(*headers: str, line: str = "PUT /a HTTP/1.1") -> bytes:
    return "\r\n".join([line, "Host: x", *headers, "", ""]).encode()


def test_a_head_is_parsed():
    text = request(
        "Content-Length: 3", "X-Amz-Meta-Name:  ä b ", "Expect: 100-Continue", line="PUT /a%20b?c=d&e HTTP/1.1"
    )
    parsed = head.parse(text)
    assert (parsed.method, parsed.path, parsed.query) == ("PUT", "/a%20b", "c=d&e")
    assert parsed.headers["x-amz-meta-name"] == "ä b"
    assert parsed.size_bytes == 3
    assert parsed.keeps_alive
    assert parsed.expects_continue


@pytest.mark.parametrize(
    ("target", "path", "query", "host"),
    [
        ("http://data.example/a?b", "/a", "b", "data.example"),
        ("http://data.example", "/", "", "data.example"),
        ("http://data.example?b", "/", "b", "data.example"),
        ("/http://c/d", "/http://c/d", "", "x"),
    ],
)
def test_a_target_may_be_a_whole_url(target, path, query, host):
    parsed = head.parse(request(line=f"GET {target} HTTP/1.1"))
    assert (parsed.path, parsed.query, parsed.headers["host"]) == (path, query, host)


@pytest.mark.parametrize(
    ("line", "connection", "keeps"),
    [
        ("GET / HTTP/1.1", "keep-alive, TE", True),
        ("GET / HTTP/1.1", "Close", False),
        ("GET / HTTP/1.0", "", False),
        ("GET / HTTP/1.0", "Keep-Alive", True),
    ],
)
def test_a_client_says_whether_it_goes_on(line, connection, keeps):
    assert head.parse(request(f"Connection: {connection}", line=line)).keeps_alive is keeps


def test_the_wish_for_another_protocol_is_ignored():
    upgrade = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk")
    assert head.parse(request(*upgrade, line="GET /a HTTP/1.1")).path == "/a"
    parsed = head.parse(request(*upgrade, "Transfer-Encoding: chunked"))
    assert parsed.chunks is not None
    assert parsed.chunks.feed(b"3\r\nabc\r\n0\r\n\r\n") == [b"abc"]
    assert parsed.chunks.is_complete


# Two programs that read one of these differently can be made to see different requests.
SMUGGLED = {
    "two kinds of length": ["Content-Length: 3", "Transfer-Encoding: chunked"],
    "two kinds of length, reversed": ["Transfer-Encoding: chunked", "Content-Length: 3"],
    "two lengths": ["Content-Length: 3", "Content-Length: 4"],
    "one length twice": ["Content-Length: 3", "Content-Length: 3"],
    "a list of lengths": ["Content-Length: 3, 3"],
    "a signed length": ["Content-Length: +3"],
    "no length": ["Content-Length: "],
    "a huge length": ["Content-Length: 99999999999999999999999"],
    "a folded header": ["A: b", " c"],
    "a folded encoding": ["Transfer-Encoding:", " chunked"],
    "a space before the colon": ["Content-Length : 3"],
    "another encoding": ["Transfer-Encoding: gzip, chunked"],
    "an unknown encoding": ["Transfer-Encoding: xchunked"],
    "chunks twice": ["Transfer-Encoding: chunked", "Transfer-Encoding: chunked"],
    "no encoding": ["Transfer-Encoding: identity"],
    "two hosts": ["Host: y"],
    "two signatures": ["Authorization: a", "Authorization: b"],
    "a carriage return": ["A: b\rc"],
    "a line feed": ["A: b\nContent-Length: 3"],
    "a NUL": ["A: b\0c"],
}


@pytest.mark.parametrize("headers", SMUGGLED.values(), ids=SMUGGLED.keys())
def test_a_request_that_can_be_read_in_two_ways_is_refused(headers):
    with pytest.raises(S3Error) as told:
        head.parse(request(*headers))
    assert told.value.code is Code.InvalidRequest


@pytest.mark.parametrize(
    "text",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/2.0\r\nHost: x\r\n\r\n",
        b"PUT / HTTP/1.0\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"CONNECT x:80 HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET a HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /a b HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /\xc3\xa4 HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET / HTTP/1.1\nHost: x\n\r\n\r\n",
        b"HTTP/1.1 200 OK\r\n\r\n",
        b"\r\n\r\n",
    ],
)
def test_what_is_no_request_is_refused(text):
    with pytest.raises(S3Error):
        head.parse(text)


def test_too_many_headers_are_refused():
    with pytest.raises(S3Error) as told:
        head.parse(request(*(f"A{n}: b" for n in range(HEADERS_MAX))))
    assert told.value.code is Code.RequestHeaderSectionTooLarge


@given(text=st.binary(max_size=80) | st.text("GETPUT /HTP1.0:\r\n,", max_size=80).map(str.encode))
def test_whatever_comes_is_parsed_or_refused(text):
    for whole in (text + b"\r\n\r\n", b"GET / HTTP/1.1\r\nHost: x\r\n" + text + b"\r\n\r\n"):
        try:
            parsed = head.parse(whole)
        except S3Error:
            continue
        assert parsed.path.startswith("/")


def chunked() -> head.ChunkedTransfer:
    parsed = head.parse(request("Transfer-Encoding: chunked"))
    assert parsed.size_bytes is None
    assert parsed.chunks is not None
    return parsed.chunks


@given(chunks=st.lists(st.binary(min_size=1, max_size=30), max_size=5), cut=st.integers(1, 50))
def test_chunked_body_is_the_same_in_whatever_pieces_it_arrives(chunks, cut):
    text = b"".join(b"%X;a=b\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks) + b"0\r\nTrailer: c\r\n\r\n"
    transfer, received = chunked(), b""
    for at in range(0, len(text), cut):
        assert not transfer.is_complete
        received += b"".join(transfer.feed(text[at : at + cut]))
    assert received == b"".join(chunks)
    assert transfer.is_complete
    assert not transfer.has_more


def test_a_request_behind_the_last_chunk_is_noticed():
    transfer = chunked()
    transfer.feed(b"1\r\na\r\n0\r\n\r\nG")
    assert transfer.is_complete
    assert transfer.has_more


@pytest.mark.parametrize(
    "text", [b"0x1\r\na\r\n", b"-1\r\na\r\n", b"1\na\r\n", b"1\r\nabc", b"\r\n", b"f" * 17 + b"\r\n"]
)
def test_a_wrong_chunk_is_refused(text):
    with pytest.raises(S3Error):
        chunked().feed(text)


def test_endless_framing_is_refused():
    transfer = chunked()
    transfer.feed(b"0\r\nA: ")
    with pytest.raises(S3Error):
        for _ in range(HEAD_BYTES_MAX // 1000 + 2):
            transfer.feed(b"b" * 1000)
