"""Uploads by form: what boto3 signs, the conditions of a policy, and damaged bodies."""

import base64
import hmac
import json
import random
from hashlib import md5

import pytest
import trio
import trio.testing

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.forms import policy
from shoalfs.s3.forms.form import Form

TYPE = "multipart/form-data; boundary=BOUND"
CONTENT = b"\r\n--BOUN\r\n" + random.Random(1).randbytes(200_000) + b"\r\n"


def body(fields, content=b"abc", after=(), filename="C:\\\\dir\\\\a b.txt"):
    parts = [(f'name="{name}"', value.encode()) for name, value in fields.items()]
    parts += [] if content is None else [(f'name="file"; filename="{filename}"', content)]
    parts += [(f'name="{name}"', b"1") for name in after]
    start = b"--BOUND\r\nContent-Disposition: form-data; "
    return b"".join(start + head.encode() + b"\r\n\r\n" + value + b"\r\n" for head, value in parts) + b"--BOUND--\r\n"


def post(server, text, bucket="data", **headers):
    return server.send("POST", bucket, text, {"Content-Type": TYPE, **headers})


def sign(client, fields=None, conditions=(), key="in/${filename}", **more):
    """The fields of a form whose policy has ``fields`` exactly, and ``conditions``."""
    exact = [{name: value} for name, value in (fields or {}).items()]
    return client.sync.generate_presigned_post("data", key, fields, [*exact, *conditions], **more)["fields"]


@pytest.mark.parametrize("config", [{}, {"signature_version": "s3v4"}])
async def test_form_that_boto3_signs_stores_the_file(server, config):
    client = await server.client(await server.keys.create("7001", "data"), **config)
    tags = "<Tagging><TagSet><Tag><Key>a b</Key><Value>&amp;</Value></Tag></TagSet></Tagging>"
    fields = sign(client, {"acl": "private", "x-amz-meta-a": "ä", "Content-Type": "text/x", "tagging": tags})
    assert ("x-amz-signature" in fields) == bool(config)
    answer = await post(server, body(fields | {"x-ignore-a": "1"}, CONTENT, after=["submit"]))
    etag = f'"{md5(CONTENT).hexdigest()}"'
    assert (answer.status, answer.headers["etag"], answer.headers["location"]) == (204, etag, "/data/in/a%20b.txt")
    assert (await server.files.stat("/data/in/a b.txt")).uid == 7001
    read = await server.send("GET", "data/in/a%20b.txt", key=await server.keys.create("0"))
    assert (read.body, read.headers["content-type"], read.headers["x-amz-meta-a"]) == (CONTENT, "text/x", "ä")
    found = await client.get_object_tagging(Bucket="data", Key="in/a b.txt")
    assert found["TagSet"] == [{"Key": "a b", "Value": "&"}]
    answer = await post(server, body(sign(client, {"success_action_status": "201"}, key="f"), b""))
    assert (answer.status, answer.value("Key"), await server.files.read("/data/f")) == (201, "f", b"")
    answer = await post(
        server, body(sign(client, {"success_action_redirect": "https://a.test/?b=1#c"}, key="f"), CONTENT)
    )
    assert answer.status == 303
    assert answer.headers["location"] == f"https://a.test/?b=1&bucket=data&key=f&etag=%22{etag[1:-1]}%22#c"
    name = "x-amz-signature" if config else "signature"
    assert (await post(server, body(fields | {name: fields[name][::-1]}))).value("Code") == "SignatureDoesNotMatch"


async def test_form_outside_its_policy_stores_nothing(server):
    key = await server.keys.create("0")
    client = await server.client(key)
    conditions = [["content-length-range", 2, 4], ["starts-with", "$Content-Type", "image/"]]
    good = sign(client, conditions=conditions) | {"Content-Type": "image/png"}
    for text, code in (
        (body(good, b"1"), "EntityTooSmall"),
        (body(good, b"12345"), "EntityTooLarge"),
        (body(good | {"key": "out/a"}), "AccessDenied"),
        (body(good | {"key": "in/../a"}), "InvalidArgument"),
        (body(good | {"key": "in/\0"}), "InvalidArgument"),
        (body(good | {"KEY": "in/b"}), "InvalidArgument"),
        (body(good | {"bucket": "other"}), "InvalidArgument"),
        (body(good | {"Content-Type": "image/png, text/html"}), "AccessDenied"),
        (body(good | {"Content-Type": "image/png\r\nA: b"}), "InvalidArgument"),
        (body(good | {"x-amz-meta-a": "1"}), "AccessDenied"),
        (body(good | {"x-ignore-a": "1" * 70_000}), "MaxPostPreDataLengthExceededError"),
        (body(good | {f"x-ignore-{n}": "" for n in range(100)}), "MalformedPOSTRequest"),
        (body(good, None), "InvalidArgument"),
        (body(good, after=["file"]), "InvalidArgument"),
        (body(good, after=["acl"]), "InvalidArgument"),
        (body(good, after=["submit"])[:-14], "MalformedPOSTRequest"),
        (body(good)[:-6], "MalformedPOSTRequest"),
        (body({"key": "a"}), "AccessDenied"),
        (body(sign(client, ExpiresIn=-5)), "AccessDenied"),
        (body(sign(client, {"acl": "public-read"})), "AccessControlListNotSupported"),
        (body(sign(client, {"x-amz-server-side-encryption": "AES256"})), "NotImplemented"),
        (body(sign(client, {"x-amz-copy-source": "other/a"})), "NotImplemented"),
        (body(sign(client, {"x-amz-checksum-crc32": "AAAAAA=="})), "BadDigest"),
        (body(sign(client, {"success_action_redirect": "javascript:1"})), "InvalidArgument"),
        (body(sign(client, conditions=[["ends-with", "$key", "t"]])), "InvalidPolicyDocument"),
    ):
        assert (await post(server, text)).values("Code") == [code], text[-300:]
    assert (await post(server, body(good), "other")).status == 403
    assert (await post(server, body(good), **{"If-None-Match": "*"})).status == 501
    for restricted in (await server.keys.create("0", read_only=True), await server.keys.create("0", "other")):
        assert (await post(server, body(sign(await server.client(restricted))))).status == 403
    assert await server.files.scandir("/data") == await server.files.scandir("/other") == []
    assert (await post(server, body(good))).status == 204
    await server.keys.revoke(key.id)
    assert (await post(server, body(good))).value("Code") == "InvalidAccessKeyId"


class Pieces:
    """A body that comes in pieces of one size. ``stalls``: it does not end after them."""

    nursery = size_bytes = None

    def __init__(self, text, size, stalls=False):
        self._pieces = (text[at : at + size] for at in range(0, len(text), size))
        self._stalls = stalls

    async def receive(self):
        piece = next(self._pieces, b"")
        if self._stalls and not piece:
            await trio.sleep_forever()
        return piece


async def read(text, size):
    form = Form(Pieces(text, size), TYPE)
    fields, content = await form.read_fields(), b""
    while piece := await form.receive():
        content += piece
    return fields, content


async def test_damaged_form_is_read_or_refused_alike_in_any_pieces():
    chance, fields, content = random.Random(2), {"key": "ä", "a": ""}, CONTENT[:40]
    good = body(fields, content, after=["submit"])
    for size in range(1, 30):
        assert await read(good, size) == (fields, content)
    outcomes = set()
    for _ in range(1000):
        at = chance.randrange(len(good))
        inserted = chance.choice([b"", b"\r\n", b"\xff", b"\0", b'"', b";", b"\r\n--BOUND", b"\r\n--BOUND--"])
        text = good[:at] + inserted + good[at + chance.choice([0, 1, 9, len(good)]) :]
        found = []
        for size in (len(text) + 1, chance.randint(5, 60)):
            try:
                found.append(await read(text, size))
            except S3Error as error:
                outcomes.add(error.code)
        assert len(found) < 2 or found[0] == found[1], text
    assert outcomes == {Code.MalformedPOSTRequest, Code.InvalidArgument}


def test_fields_that_do_not_end_are_given_up():
    form = Form(Pieces(body({"key": "a"})[:50], 10, stalls=True), TYPE)
    with pytest.raises(S3Error) as raised:
        trio.run(form.read_fields, clock=trio.testing.MockClock(autojump_threshold=0))
    assert raised.value.code is Code.RequestTimeout


def test_random_policy_never_allows_a_field_that_it_does_not_name():
    chance, outcomes = random.Random(3), set()
    atoms = ["eq", "starts-with", "content-length-range", "$key", "key", "a", "", 1, -1, 1.5, None, [], {}, "\u0667"]
    ends = ["2999-01-01T00:00:00.000Z"] * 6 + ["0001-01-01T00:00:00+23:00", "", 7]
    for _ in range(2000):
        condition = chance.choice([chance.choices(atoms, k=chance.choice([2, 3, 3, 3])), {"key": chance.choice(atoms)}])
        text = base64.b64encode(json.dumps({"expiration": chance.choice(ends), "conditions": [condition]}).encode())
        claim = policy.FormClaim("KEY", "", base64.b64encode(hmac.digest(b"secret", text, "sha1")).decode())
        try:
            policy.verify(claim, "secret", {"policy": text.decode(), "key": "a"}, 1e9)
        except S3Error as error:
            outcomes.add(error.code)
        else:
            outcomes.add(None)
            assert condition in ({"key": "a"}, ["eq", "$key", "a"], *(["starts-with", "$key", p] for p in ("", "a")))
    assert outcomes == {None, Code.AccessDenied, Code.InvalidPolicyDocument}
