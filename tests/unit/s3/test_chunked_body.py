"""The aws-chunked encoding."""

from hashlib import sha256
from itertools import pairwise

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from shoalfs.s3.chunked_body import LINE_BYTES_MAX, ChunkedDecoder, ChunkStart, Trailer
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.signatures import SIGNED_CHUNKS_TRAILER, ChunkSignatures, Claim, signing_key

NAMES = st.from_regex(r"\A[a-z][a-z0-9-]{0,12}\Z")
VALUES = st.from_regex(r"\A([!-~]([ -~]{0,10}[!-~])?)?\Z")


def encode(chunks: list[bytes], trailer: dict[str, str]) -> bytes:
    body = b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks if chunk)
    return body + b"0\r\n" + "".join(f"{name}:{value}\r\n" for name, value in trailer.items()).encode() + b"\r\n"


def decode(pieces: list[bytes]) -> tuple[bytes, Trailer]:
    decoder = ChunkedDecoder()
    events = [event for piece in pieces for event in decoder.feed(piece)] + decoder.finish()
    data = b"".join(event for event in events if isinstance(event, memoryview))
    assert sum(event.size_bytes for event in events if isinstance(event, ChunkStart)) == len(data)
    assert isinstance(events[-1], Trailer)
    return data, events[-1]


def cut(body: bytes, cuts: list[int]) -> list[bytes]:
    places = sorted({0, len(body), *(at % (len(body) + 1) for at in cuts)})
    return [body[begin:end] for begin, end in pairwise(places)]


@given(
    chunks=st.lists(st.binary(max_size=40), max_size=5),
    trailer=st.dictionaries(NAMES, VALUES, max_size=3),
    cuts=st.lists(st.integers(0, 1000), max_size=20),
)
def test_a_body_is_the_same_in_whatever_pieces_it_comes(chunks, trailer, cuts):
    data, end = decode(cut(encode(chunks, trailer), cuts))
    assert data == b"".join(chunks)
    assert end.headers == trailer


@given(
    body=st.binary(max_size=60) | st.text("0123af;\r\n:x", max_size=60).map(str.encode),
    cuts=st.lists(st.integers(0, 60)),
)
@example(body=b"5" * 5000, cuts=[])
def test_whatever_comes_is_decoded_or_refused(body, cuts):
    answers = []
    for pieces in ([body], cut(body, cuts)):
        try:
            answers.append(decode(pieces))
        except S3Error as error:
            answers.append(error.code)
    assert answers[0] == answers[1]


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"", Code.IncompleteBody),
        (b"3\r\nab", Code.IncompleteBody),
        (b"3\r\nabc\r\n", Code.IncompleteBody),
        (b"0\r\nx-amz-checksum-crc32:AA", Code.IncompleteBody),
        (b"0\r\n\r\nmore", Code.InvalidRequest),
        (b"3\nabc\r\n0\r\n\r\n", Code.InvalidRequest),
        (b"2\r\nabc\r\n0\r\n\r\n", Code.InvalidRequest),
        (b"-2\r\nab\r\n0\r\n\r\n", Code.InvalidRequest),
        (b"0x2\r\nab\r\n0\r\n\r\n", Code.InvalidRequest),
        (b"2;ext=1\r\nab\r\n0\r\n\r\n", Code.InvalidRequest),
        (b"0\r\na:1\r\na:2\r\n\r\n", Code.InvalidRequest),
        (b"0\r\n" + b"a" * LINE_BYTES_MAX + b":1\r\n\r\n", Code.InvalidRequest),
        (b"0\r\n" + b"".join(b"a%d:1\r\n" % n for n in range(17)) + b"\r\n", Code.InvalidRequest),
    ],
)
def test_a_wrong_body_is_refused(body, code):
    with pytest.raises(S3Error) as told:
        decode([body])
    assert told.value.code is code


def test_the_signed_trailer_of_the_documented_example_is_right():
    """From "Including Trailing Headers": 65 KiB of "a" in two chunks, and their CRC32C."""
    signatures = [
        (65536, b"b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2"),
        (1024, b"1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7"),
        (0, b"2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992"),
    ]
    body = b"".join(b"%x;chunk-signature=%s\r\n%s\r\n" % (size, sign, b"a" * size) for size, sign in signatures)
    body = body.removesuffix(b"\r\n") + (
        b"x-amz-checksum-crc32c:sOO8/Q==\r\n"
        b"x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435\r\n\r\n"
    )
    scope = "20130524/us-east-1/s3/aws4_request"
    seed = "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e"
    claim = Claim("AKIAIOSFODNN7EXAMPLE", scope, "20130524T000000Z", ("host",), seed, SIGNED_CHUNKS_TRAILER, None)
    chain = ChunkSignatures(signing_key("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", scope), claim)
    starts = [event for event in ChunkedDecoder().feed(body) if isinstance(event, ChunkStart)]
    for start in starts:
        chain.verify_chunk(sha256(b"a" * start.size_bytes).hexdigest(), start.signature)
    _, end = decode([body])
    chain.verify_trailer(end.signed_text, end.signature)
    assert end.headers == {"x-amz-checksum-crc32c": "sOO8/Q=="}
