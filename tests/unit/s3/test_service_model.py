"""Every option in botocore's model of S3 is carried out, refused, or known to be harmless.

Each operation is sent plainly, and then once for each header, parameter and XML member, with a value that cannot hold.
The option was not ignored if the request fails, or if the value shows in the answer or in what was stored.
"""

from functools import cache
from urllib.parse import quote

import botocore.session
import pytest

from shoalfs.s3.addressing import parameters
from shoalfs.s3.routing import Routes, about

HARMLESS = {
    "x-amz-request-payer": "no request is billed",
    "x-amz-bypass-governance-retention": "no object is locked",
    "x-amz-object-annotation-directive": "no object has annotations",
    "x-amz-optional-object-attributes": "asks for the state of restores, and no object is archived",
    "Content-Length": "belongs to HTTP, and is in every request",
    "CreateBucketConfiguration/LocationConstraint": "clients may name any region",
}
PROBE, PAST = "zzprobe", "Mon, 01 Jan 2001 00:00:00 GMT"
VALUES = {  # where PROBE would hold, or would rightly be ignored; by the end of the name
    "if-none-match": "*",
    "if-unmodified-since": PAST,
    "if-modified-since": "{modified}",
    "range": "bytes=99-999",
    "x-amz-tagging": f"{PROBE}=1",
    "x-amz-checksum-mode": "ENABLED",
    "fetch-owner": "true",
    "quiet": "true",
}
EFFECTS = {  # options that change the answer in another way: the text that comes or goes
    "x-amz-checksum-mode": "x-amz-checksum-",
    "fetch-owner": "<Owner>",
    "Delete/Quiet": "<Deleted>",
    "bucket-region": "<Name>",
    "continuation-token": "<Name>",
}
SOURCE = {"x-amz-copy-source": "data/source"}
HEADERS = {
    "CopyObject": SOURCE | {"x-amz-metadata-directive": "REPLACE", "x-amz-tagging-directive": "REPLACE"},
    "UploadPartCopy": SOURCE,
    "GetObjectAttributes": {"x-amz-object-attributes": "ObjectParts"},
    "PutObjectAcl": {"x-amz-acl": "private"},
    "PutBucketAcl": {"x-amz-acl": "private"},
}
BODIES = {
    "PutBucketCors": {
        "CORSConfiguration/CORSRule/AllowedOrigin": "*",
        "CORSConfiguration/CORSRule/AllowedMethod": "GET",
    },
    "DeleteObjects": {"Delete/Object/Key": "f"},
    "PutObjectTagging": {"Tagging/TagSet/Tag/Key": "a", "Tagging/TagSet/Tag/Value": "b"},
    "CompleteMultipartUpload": {
        "CompleteMultipartUpload/Part/PartNumber": "1",
        "CompleteMultipartUpload/Part/ETag": "9dd4e461268c8034f5c8564e155c67a6",
    },
}
OFFERED = """
    GetObject HeadObject GetObjectAttributes PutObject CopyObject DeleteObject DeleteObjects GetObjectTagging
    PutObjectTagging DeleteObjectTagging GetObjectAcl PutObjectAcl CreateMultipartUpload UploadPart UploadPartCopy
    CompleteMultipartUpload AbortMultipartUpload ListParts ListMultipartUploads ListObjects ListObjectsV2
    ListObjectVersions ListBuckets CreateBucket HeadBucket DeleteBucket GetBucketLocation GetBucketAcl PutBucketAcl
    PutBucketCors GetBucketCors DeleteBucketCors
""".split()  # noqa: SIM905 - a line for each would fill the page


@cache
def model():
    return botocore.session.get_session().get_service_model("s3")


def members(shape, path):
    """The paths of all XML elements with text."""
    if shape.type_name == "structure":
        for name, inner in shape.members.items():
            yield from members(inner, f"{path}/{inner.serialization.get('name', name)}")
    elif shape.type_name == "list":
        is_flat = shape.serialization.get("flattened")
        yield from members(shape.member, path if is_flat else f"{path}/{shape.member.serialization['name']}")
    else:
        yield path


def options(name):
    for member, shape in model().operation_model(name).input_shape.members.items():
        place, called = shape.serialization.get("location"), shape.serialization.get("name", member)
        if place in ("header", "headers", "querystring"):
            yield place, called + "a" * (place == "headers")
        elif shape.type_name == "structure":
            yield from (("body", path) for path in members(shape, called))


def request_line(name):
    """The method and the target of an operation, with the parameters that it requires."""
    operation = model().operation_model(name)
    path, _, marker = operation.http["requestUri"][1:].partition("?")
    required = (operation.input_shape.members[one].serialization for one in operation.input_shape.required_members)
    query = [marker, *(f"{one['name']}=1" for one in required if one.get("location") == "querystring")]
    path = path.replace("{Bucket}", "data").replace("{Key+}", "f")
    return operation.http["method"], f"{path}?{'&'.join(filter(None, query))}".removesuffix("?")


def as_xml(texts):
    inner = {}
    for path, text in texts.items():
        name, _, rest = path.partition("/")
        inner.setdefault(name, {})[rest] = text
    return "".join(f"<{name}>{one[''] if '' in one else as_xml(one)}</{name}>" for name, one in inner.items())


class Probe:
    """Sends an operation to a bucket with the objects "source" and "f", and an upload of one part to "f"."""

    def __init__(self, server, key):
        self.server, self.key = server, key
        self.upload = ""

    async def send(self, method, target, body=b"", headers=None):
        return await self.server.send(method, target, body, headers, self.key)

    async def begin(self):
        self.upload = (await self.send("POST", "data/f?uploads")).value("UploadId")
        await self.add_part(self.upload)

    async def add_part(self, upload):
        await self.send("PUT", f"data/f?uploadId={upload}&partNumber=1", b"x")

    async def complete(self, upload):
        await self.send("POST", f"data/f?uploadId={upload}", as_xml(BODIES["CompleteMultipartUpload"]).encode())

    async def fill(self):
        await self.send("PUT", "data")
        await self.send("PUT", "empty")
        await self.send("PUT", "data/source", b"x")
        await self.begin()
        await self.complete(self.upload)
        await self.begin()

    async def outcome(self, name, place="", option=""):
        """Whether it succeeded, and all text of the answer and of what it stored."""
        http = model().operation_model(name).http
        path, _, marker = http["requestUri"][1:].partition("?")
        path = path.replace("{Bucket}", "empty" if name == "DeleteBucket" else "data").replace("{Key+}", "f")
        names = {called for _, called in options(name)}
        parts = {"header": dict(HEADERS.get(name, {})), "querystring": {}, "body": dict(BODIES.get(name, {}))}
        if "uploadId" in names:
            parts["querystring"] = {"uploadId": self.upload} | ({"partNumber": "1"} if "partNumber" in names else {})
        if option:
            value = next((value for end, value in VALUES.items() if option.lower().endswith(end)), PROBE)
            if value == "{modified}":
                dated = "data/source" if "copy" in option else "data/f"
                value = (await self.send("HEAD", dated)).headers["last-modified"]
            parts[place.removesuffix("s")][option] = value
        query = "&".join(filter(None, [marker, *(f"{n}={quote(v)}" for n, v in parts["querystring"].items())]))
        target = f"{path}?{query}".removesuffix("?")
        answer = await self.send(http["method"], target, as_xml(parts["body"]).encode(), parts["header"])
        assert answer.status != 500, (name, option)
        succeeded, text = answer.status < 300 and "<Error>" not in answer.text, str(answer)
        if succeeded and http["method"] not in ("GET", "HEAD"):
            if name == "CreateMultipartUpload":
                await self.add_part(answer.value("UploadId"))
                await self.complete(answer.value("UploadId"))
            stored = ["data?cors"] if "Cors" in name else ["data/f", "data/f?tagging"]
            text += str([await self.send("GET", one) for one in stored])
            if name.startswith(("Abort", "Complete", "UploadPart")):
                await self.begin()
            elif name == "DeleteBucket":
                await self.send("PUT", "empty")
            elif "Cors" in name:
                await self.send("PUT", "data?cors", as_xml(BODIES["PutBucketCors"]).encode())
            else:
                await self.send("PUT", "data/f", b"x")
        return succeeded, text


@pytest.mark.long
async def test_no_option_of_an_offered_operation_is_ignored(server):
    ignored, seen = [], set()
    probe = Probe(server, await server.keys.create("0"))
    await probe.fill()
    for name in OFFERED:
        succeeded, plain = await probe.outcome(name)
        assert succeeded, (name, plain)
        for place, option in options(name):
            seen.add(option)
            if option in HARMLESS:
                continue
            succeeded, text = await probe.outcome(name, place, option)
            effect = EFFECTS.get(option, PROBE)
            if succeeded and (effect in text) == (effect in plain) and PROBE not in text:
                ignored.append((name, option))
    assert not ignored, str(ignored)
    assert seen >= HARMLESS.keys()


@pytest.mark.long
async def test_no_other_operation_is_taken_for_an_offered_one(server):
    """DeleteObjectAnnotation, say, must not delete the object, and GetObjectTorrent must not answer with it."""
    probe = Probe(server, await server.keys.create("0"))
    await probe.fill()
    routes = Routes(server.operations.table)
    offered = {request_line(name) for name in OFFERED}  # ListDirectoryBuckets differs from ListBuckets by its host only
    others = {request_line(name) for name in model().operation_names} - offered
    for method in ("GET", "HEAD", "PUT", "POST", "DELETE"):
        for target in ("?", "data?", "data?list-type=2&", "data/f?", "data/f?uploadId=1&"):
            others |= {(method, f"{target}future"), (method, f"{target}future=")}
    for method, target in sorted(others):
        path, _, query = target.partition("?")
        bucket, _, key = path.partition("/")
        answer = await probe.send(method, target)
        if answer.status != 501:  # one of the fixed answers for a feature that is not in use, or not a form
            chosen = routes.choose(method, about(bucket, key), dict(parameters(query)))
            assert chosen.name not in OFFERED, (method, target, answer.status)
            assert chosen.marker or answer.status >= 400, (method, target)
    assert (await probe.send("GET", "data/f?1700000000&v=2&response-content-type=")).body == b"x"


async def test_write_with_an_option_outside_the_model_is_refused(server):
    await server.files.write("/data/f", b"before")
    key = await server.keys.create("0")
    for method, query, headers in (
        ("DELETE", "?future", {}),
        ("DELETE", "?x-amz-if-match-size=7", {}),
        ("DELETE", "", {"x-amz-if-match-future": "1"}),
        ("DELETE", "", {"If-Unmodified-Since": PAST}),
        ("PUT", "?partNumber=1", {}),
        ("PUT", "", {"Content-Range": "bytes 5-5/6"}),
    ):
        assert (await server.send(method, f"data/f{query}", b"", headers, key)).status in (412, 501), (query, headers)
    read = await server.send("GET", "data/f?_=1&x-id=GetObject", b"", {"x-amz-api-version": "2006-03-01"}, key)
    assert read.body == b"before"
