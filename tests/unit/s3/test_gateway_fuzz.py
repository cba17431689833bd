"""Requests that are cut, mixed and damaged cost their connection. The gateway goes on, and nothing is stored."""

import random
import re

import pytest
import trio
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from harness.s3.s3_gateway import MASTER, gateway
from shoalfs.s3.keys import secret

REQUESTS = 400
NASTY = [
    b"\r\n",
    b"\0",
    b"\n",
    b" ",
    b":",
    b"%",
    b"%ff",
    b"0",
    b"-1",
    b"99999999999999999999",
    b"\xff" * 9,
    b"chunked",
    b"/../",
    b",",
]


def signed(key_id: str, method: str, path: str, body: bytes = b"", **headers: str) -> bytes:
    sent = {name.replace("_", "-"): value for name, value in headers.items()} | {"Content-Length": str(len(body))}
    request = AWSRequest(method, f"http://localhost{path}", sent, body)
    S3SigV4Auth(Credentials(key_id, secret(MASTER, key_id)), "s3", "us-east-1").add_auth(request)
    lines = [
        f"{method} {path} HTTP/1.1",
        "Host: localhost",
        *(f"{name}: {value}" for name, value in request.headers.items()),
    ]
    return "\r\n".join([*lines, "", ""]).encode() + body


def damage(text: bytes, chance: random.Random) -> bytes:
    """One to three changes. Each makes the signature wrong, or the request one that reads."""
    for _ in range(chance.randint(1, 3)):
        at, end = sorted(chance.randrange(len(text) + 1) for _ in range(2))
        end = min(end, at + 40)
        text = chance.choice(
            [
                text[:at] + chance.choice(NASTY) + text[at:],
                text[:at] + chance.choice(NASTY) + text[end:],
                text[:at] + text[end:],
                text[:at] + text[at:end] * 3 + text[end:],
                text[:at],
            ]
        )
        if not text:
            return b"\r\n"
    return text


async def answer(port: int, text: bytes) -> bytes:
    received = b""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        try:
            await stream.send_all(text)
            await stream.send_eof()
            async for piece in stream:
                received += piece
        except trio.BrokenResourceError:
            pass
    return received


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 108])
async def test_damaged_requests_get_an_answer_or_lose_their_connection(cluster, seed):
    chance = random.Random(seed)
    async with gateway(cluster) as server:
        key = await server.keys.create("0", read_only=True)
        await server.files.makedirs("/data")
        await server.files.write("/data/a", b"text")
        delete = b"<Delete><Object><Key>a</Key></Object></Delete>"
        good = [
            signed(key.id, "GET", "/data/a", range="bytes=1-2"),
            signed(key.id, "GET", "/data?list-type=2&prefix=a&max-keys=5"),
            signed(key.id, "PUT", "/data/b?tagging", b"<Tagging><TagSet/></Tagging>", x_amz_meta_a="b"),
            signed(key.id, "POST", "/data?delete", delete, x_amz_checksum_crc32="AAAAAA=="),
            b"PUT /data/c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nabcde\r\n0\r\n\r\n",
        ]
        assert b"\r\n\r\nex" in await answer(server.port, good[0])
        statuses = set()
        with trio.fail_after(100):
            for _ in range(REQUESTS):
                received = await answer(server.port, damage(chance.choice(good), chance))
                found = re.match(rb"HTTP/1\.1 (\d{3}) ", received)
                assert found or not received, received
                statuses.add(found[1] if found else b"")
        assert statuses <= {b"", b"200", b"206", b"400", b"403", b"404", b"405", b"411", b"416", b"501"}, statuses
        assert b"\r\n\r\nex" in await answer(server.port, good[0])
        assert [entry.name for entry in await server.files.scandir("/data")] == ["a"]
        assert await server.files.read("/data/a") == b"text"
