"""Bodies are what their client says, or refused at their end."""

import hmac
from base64 import b64encode
from hashlib import md5, sha256
from zlib import crc32

import pytest
import trio
from trio.testing import memory_stream_pair

from shoalfs.s3 import signatures
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.http import head
from shoalfs.s3.http.incoming import Incoming, Input
from shoalfs.s3.limits import Limits
from shoalfs.s3.messages import Checksum
from shoalfs.s3.request_body import RequestBody
from shoalfs.s3.signatures import ChunkSignatures, Claim

SMALL, LARGE = b"some bytes", bytes(range(251)) * 20_000
SCOPE = "20130524/us-east-1/s3/aws4_request"
CLAIM = Claim("KEY", SCOPE, "20130524T000000Z", ("host",), "0" * 64, signatures.SIGNED_CHUNKS, None)
KEY = signatures.signing_key("secret", SCOPE)


def text(digest: bytes) -> str:
    return b64encode(digest).decode()


def crc(data: bytes) -> str:
    return text(crc32(data).to_bytes(4, "big"))


async def receive(sent: bytes, headers: dict[str, str], payload: str, chain: ChunkSignatures | None = None):
    """What an operation gets of a body that is transferred as ``sent``."""
    ours, theirs = memory_stream_pair()
    lines = [f"{name}: {value}" for name, value in headers.items()]
    request = head.parse(
        "\r\n".join(["PUT / HTTP/1.1", "host: x", f"content-length: {len(sent)}", *lines, "", ""]).encode()
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(theirs.send_all, sent)
        body = RequestBody(Incoming(Input(ours, Limits()), request, nursery), request.headers, payload, chain)
        try:
            return await body.read_all(1 << 30), body
        except S3Error as error:
            return error.code, body
        finally:
            body.close()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("data", [b"", SMALL, LARGE], ids=["empty", "small", "large"])
async def test_a_body_has_its_digests_at_its_end(data):
    received, body = await receive(data, {"x-amz-checksum-crc32": crc(data)}, sha256(data).hexdigest())
    assert received == data
    assert body.size_bytes == len(data)
    assert body.md5 == md5(data).digest()
    assert body.checksum == Checksum("CRC32", crc(data))


async def test_a_body_without_a_checksum_gets_one():
    _, body = await receive(b"123456789", {}, signatures.UNSIGNED)
    assert body.checksum == Checksum(
        "CRC64NVME", text(0xAE8B14860A799888.to_bytes(8, "big"))
    )  # the check value of the CRC


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
@pytest.mark.parametrize(
    ("headers", "payload", "code"),
    [
        ({"content-md5": text(bytes(16))}, signatures.UNSIGNED, Code.BadDigest),
        ({"content-md5": "AAAA"}, signatures.UNSIGNED, Code.InvalidDigest),
        ({"x-amz-checksum-sha1": text(bytes(20))}, signatures.UNSIGNED, Code.BadDigest),
        ({}, "0" * 64, Code.XAmzContentSHA256Mismatch),
    ],
)
async def test_a_body_that_is_not_what_its_client_says_is_refused(data, headers, payload, code):
    assert (await receive(data, headers, payload))[0] is code


def in_chunks(data: bytes, size: int, trailer: bytes = b"", signed: bool = False) -> bytes:
    parts, last = [], CLAIM.signature
    for at in [*range(0, len(data), size), len(data)]:
        chunk = data[at : at + size]
        signature = b""
        if signed:
            string = f"AWS4-HMAC-SHA256-PAYLOAD\n{CLAIM.timestamp}\n{SCOPE}\n{last}\n{sha256().hexdigest()}\n"
            last = hmac.digest(KEY, (string + sha256(chunk).hexdigest()).encode(), "sha256").hex()
            signature = b";chunk-signature=" + last.encode()
        parts.append(b"%x%s\r\n" % (len(chunk), signature) + (chunk + b"\r\n" if chunk else b""))
    return b"".join(parts) + trailer + b"\r\n"


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
async def test_a_checksum_behind_the_body_counts(data):
    headers = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-decoded-content-length": str(len(data))}
    good, bad = (b"x-amz-checksum-crc32:%s\r\n" % crc(value).encode() for value in (data, b"other"))
    received, body = await receive(in_chunks(data, 99_999, good), headers, signatures.UNSIGNED_CHUNKS_TRAILER)
    assert received == data
    assert body.checksum == Checksum("CRC32", crc(data))
    for trailer, code in ((bad, Code.BadDigest), (b"", Code.InvalidRequest)):
        sent = in_chunks(data, 99_999, trailer)
        assert (await receive(sent, headers, signatures.UNSIGNED_CHUNKS_TRAILER))[0] is code


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
async def test_each_chunk_has_to_be_signed(data):
    headers = {"x-amz-decoded-content-length": str(len(data))}
    sent = in_chunks(data, 65_536, signed=True)
    received, _ = await receive(sent, headers, CLAIM.payload, ChunkSignatures(KEY, CLAIM))
    assert received == data
    changed = sent.replace(data[-5:], b"other")
    for wrong in (changed, in_chunks(data, 65_536)):
        answer, _ = await receive(wrong, headers, CLAIM.payload, ChunkSignatures(KEY, CLAIM))
        assert answer is Code.SignatureDoesNotMatch


@pytest.mark.parametrize("said", [len(SMALL) - 1, len(SMALL) + 1])
async def test_a_body_of_another_length_is_refused(said):
    headers = {"x-amz-decoded-content-length": str(said)}
    answer, _ = await receive(in_chunks(SMALL, 4), headers, signatures.UNSIGNED_CHUNKS_TRAILER)
    assert answer is Code.IncompleteBody
