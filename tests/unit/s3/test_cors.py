"""CORS: the rules of a bucket, preflights, and the headers of answers and errors."""

import random

import pytest
from botocore.exceptions import ClientError

from shoalfs.client.file import AsyncFile
from shoalfs.s3 import cors
from shoalfs.s3.errors import Code, S3Error

PAGE = "https://app.example.org"
RULES = [
    {
        "ID": "app",
        "AllowedOrigins": ["https://*.example.org"],
        "AllowedMethods": ["GET", "PUT"],
        "AllowedHeaders": ["Content-Type", "x-amz-*"],
        "ExposeHeaders": ["ETag"],
        "MaxAgeSeconds": 0,
    },
    {"AllowedOrigins": ["*"], "AllowedMethods": ["HEAD"]},
]
RULE = "<AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod>"


def configuration(*rules):
    return (
        f"<CORSConfiguration>{''.join(f'<CORSRule>{rule}</CORSRule>' for rule in rules)}</CORSConfiguration>".encode()
    )


def allowed(answer):
    return {name[15:]: value for name, value in answer.headers.items() if name.startswith("access-control-")}


@pytest.mark.long
async def test_only_the_owner_sets_and_deletes_rules(server):
    await server.files.chown("/data", 7001)
    owner, other = await server.client(await server.keys.create("7001")), await server.keys.create("7002")
    await owner.put_bucket_cors(Bucket="data", CORSConfiguration={"CORSRules": RULES})
    for method in ("PUT", "DELETE"):
        assert (await server.send(method, "data?cors", configuration(RULE), key=other)).status == 403
    assert (await owner.get_bucket_cors(Bucket="data"))["CORSRules"] == RULES
    for _ in range(2):
        await owner.delete_bucket_cors(Bucket="data")
    with pytest.raises(ClientError, match="NoSuchCORSConfiguration"):
        await owner.get_bucket_cors(Bucket="data")


async def test_preflights_answers_and_errors_follow_the_rules(server, monkeypatch):
    key = await server.keys.create("0")
    await (await server.client(key)).put_bucket_cors(Bucket="data", CORSConfiguration={"CORSRules": RULES})

    def preflight(origin=PAGE, method="PUT", names="", target="data/a?X-Amz-Signature=1"):
        asked = {"Access-Control-Request-Method": method, "Access-Control-Request-Headers": names}
        return server.send("OPTIONS", target, headers={"Origin": origin, **asked})

    for_page = {
        "allow-origin": PAGE,
        "allow-credentials": "true",
        "allow-methods": "GET, PUT",
        "expose-headers": "ETag",
        "max-age": "0",
    }
    answer = await preflight(names="content-type,X-Amz-Date")
    assert (answer.status, allowed(answer)) == (200, for_page | {"allow-headers": "content-type, x-amz-date"})
    assert allowed(await preflight("null", "HEAD")) == {"allow-origin": "*", "allow-methods": "HEAD"}
    for wrong in (
        {"origin": f"{PAGE}.evil.test"},
        {"origin": "https://example.org"},
        {"method": "DELETE"},
        {"names": "x-amz-date, range"},
        *({"target": target} for target in ("other/a", "none/a", "")),
    ):
        answer = await preflight(**wrong)
        assert (answer.value("Code"), allowed(answer)) == ("AccessForbidden", {}), wrong
    assert (await server.send("OPTIONS", "data/a")).status == 400
    for method, signer, status in (("GET", key, 404), ("PUT", key, 200), ("GET", key, 200), ("GET", None, 403)):
        answer = await server.send(method, "data/a", headers={"Origin": PAGE}, key=signer)
        assert (answer.status, allowed(answer)) == (status, for_page)
    answer = await server.send("GET", "data/a", headers={"Origin": "https://evil.test"}, key=key)
    assert (answer.status, allowed(answer), answer.headers["vary"][:6]) == (200, {}, "Origin")

    async def unreadable(*_):
        raise TimeoutError
        yield

    await server.files.write("/data/a", b"")
    await server.files.truncate("/data/a", 1 << 30)
    monkeypatch.setattr(AsyncFile, "stream", unreadable)
    answer = await server.send("GET", "data/a", headers={"Origin": PAGE}, key=key)
    assert (answer.status, allowed(answer)) == (503, for_page)


@pytest.mark.parametrize(
    ("rules", "code"),
    [
        ([], Code.MalformedXML),
        ([RULE] * 101, Code.MalformedXML),
        (["<AllowedOrigin>*</AllowedOrigin>"], Code.MalformedXML),
        ([RULE + "<Other/>"], Code.MalformedXML),
        ([RULE + "<MaxAgeSeconds>-1</MaxAgeSeconds>"], Code.MalformedXML),
        ([RULE + "<AllowedMethod>PATCH</AllowedMethod>"], Code.InvalidRequest),
        ([RULE + "<AllowedOrigin>*.*</AllowedOrigin>"], Code.InvalidRequest),
        ([RULE + "<ExposeHeader>a&#10;b: c</ExposeHeader>"], Code.InvalidRequest),
    ],
)
def test_wrong_rules_are_refused(rules, code):
    with pytest.raises(S3Error) as raised:
        cors.parse(configuration(*rules))
    assert raised.value.code is code


def test_random_rules_are_refused_or_come_back_unchanged():
    chance, accepted = random.Random(1), 0
    names = ["ID", "AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader", "MaxAgeSeconds"]
    texts = ["", "*", "**", "PUT", "7", " 7 ", "\u0667", "&amp;", "<a/>", "9" * 30]
    for _ in range(500):
        more = "".join(f"<{name}>{chance.choice(texts)}</{name}>" for name in chance.choices(names, k=2))
        try:
            rules = cors.parse(configuration(RULE + more))
        except S3Error:
            continue
        accepted += 1
        assert cors.parse(cors.document(rules)) == rules
    assert 50 < accepted < 450
