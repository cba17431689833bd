"""Signature V4, against requests that botocore signs and the examples of the documentation."""

from datetime import UTC, datetime
from hashlib import sha256
from urllib.parse import quote, urlsplit

import pytest
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.s3 import addressing, signatures
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.signatures import ChunkSignatures, Claim, Signable

KEY, SECRET = "SHOALEXAMPLE", "a/secret+key"
RECEIVED = st.binary(max_size=12).map(lambda value: value.decode(errors="surrogateescape"))
TEXT = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=20)
ASKED = TEXT.filter(lambda name: name and not name.startswith("X-Amz-"))
VALUES = st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), max_size=20)
NAMES = st.from_regex(r"\Ax-amz-meta-[a-z0-9_.-]{1,8}\Z")


def as_received(method: str, url: str, headers: dict[str, str]) -> Signable:
    """The request as the gateway sees it."""
    parts = urlsplit(url)
    lower = {name.lower(): value.strip(" ") for name, value in headers.items()}
    return Signable(
        method=method,
        path=addressing.decode(parts.path),
        query=list(addressing.parameters(parts.query)),
        headers={"host": parts.netloc} | lower,
    )


def signed(method="GET", path="/data/a", query="", headers=None, body=b"", signer=S3SigV4Auth, **more) -> Signable:
    request = AWSRequest(method, f"http://localhost:9000{path}?{query}".removesuffix("?"), headers or {}, body)
    signer(Credentials(KEY, SECRET), "s3", "eu-west-7", **more).add_auth(request)
    return as_received(method, request.url, dict(request.headers.items()))


def now() -> float:
    return datetime.now(UTC).timestamp()


def verify(request: Signable, secret: str = SECRET, at: float = 0.0) -> Claim:
    claimed = signatures.claim(request)
    assert claimed is not None
    signatures.verify(claimed, secret, request, at or now())
    return claimed


def refusal(request: Signable, secret: str = SECRET, at: float = 0.0) -> Code:
    with pytest.raises(S3Error) as told:
        verify(request, secret, at)
    return told.value.code


@pytest.mark.long
@given(key=TEXT, query=st.dictionaries(ASKED, TEXT, max_size=4), headers=st.dictionaries(NAMES, VALUES))
def test_whatever_botocore_signs_is_right(key, query, headers):
    text = "&".join(f"{quote(name, safe='-_.~')}={quote(value, safe='-_.~')}" for name, value in query.items())
    path = "/data/" + quote(key, safe="/~")
    claimed = verify(signed("PUT", path, text, headers, b"some bytes"))
    assert claimed.access_key == KEY
    assert claimed.payload == sha256(b"some bytes").hexdigest()
    assert verify(signed("GET", path, text, signer=S3SigV4QueryAuth, expires=60)).payload == signatures.UNSIGNED


@pytest.mark.parametrize("signer", [S3SigV4Auth, S3SigV4QueryAuth])
@pytest.mark.parametrize(
    "change",
    [
        {"method": "DELETE"},
        {"path": "/data/b"},
        {"query": [("versionId", "1")]},
        {"headers": {"host": "other:9000"}},
    ],
    ids=str,
)
def test_a_changed_request_is_refused(signer, change):
    request = signed(signer=signer)
    if "headers" in change:
        change = {"headers": {**request.headers, **change["headers"]}}
    if "query" in change:
        change = {"query": [*request.query, *change["query"]]}
    assert refusal(request._replace(**change)) is Code.SignatureDoesNotMatch


def test_another_secret_is_refused():
    assert refusal(signed(), secret="another") is Code.SignatureDoesNotMatch


def test_a_header_of_amazon_that_was_not_signed_is_refused():
    request = signed()
    more = request._replace(headers={**request.headers, "x-amz-copy-source": "/secret/file"})
    assert refusal(more) is Code.AccessDenied


def test_a_request_is_good_for_fifteen_minutes():
    request = signed()
    verify(request, at=now() + 890)
    assert refusal(request, at=now() + 910) is Code.RequestTimeTooSkewed
    assert refusal(request, at=now() - 910) is Code.RequestTimeTooSkewed


def test_request_with_a_date_unlike_its_credential_is_refused():
    request = signed()
    other = request._replace(headers={**request.headers, "x-amz-date": "20100707T215304Z"})
    assert refusal(other) is Code.RequestTimeTooSkewed
    assert refusal(other, at=1278539584.0) is Code.AuthorizationHeaderMalformed


def test_a_presigned_url_is_good_until_it_expires():
    request = signed(signer=S3SigV4QueryAuth, expires=3000)
    verify(request, at=now() + 2990)
    assert refusal(request, at=now() + 3010) is Code.AccessDenied
    assert refusal(request, at=now() - 910) is Code.AccessDenied


def test_a_request_without_a_signature_claims_nothing():
    assert signatures.claim(as_received("GET", "http://localhost/data/a?prefix=b", {})) is None
    assert signatures.claim(as_received("GET", "http://localhost/data/a", {"authorization": ""})) is None


@pytest.mark.parametrize(
    ("query", "authorization", "code"),
    [
        ("X-Amz-Algorithm=AWS4-HMAC-SHA256", "AWS4-HMAC-SHA256 Credential=a", Code.InvalidArgument),
        ("X-Amz-Algorithm=AWS4-HMAC-SHA256", None, Code.AuthorizationQueryParametersError),
        ("X-Amz-Signature=00", None, Code.AuthorizationQueryParametersError),
        ("", "AWS a:b", Code.InvalidRequest),
        ("", "Basic YTpi", Code.InvalidArgument),
        ("", "AWS4-HMAC-SHA256 Credential=a", Code.AuthorizationHeaderMalformed),
        ("", "AWS4-HMAC-SHA256 Credential=a/b/c, SignedHeaders=host, Signature=0", Code.AuthorizationHeaderMalformed),
    ],
)
def test_a_signature_that_cannot_be_read_is_refused(query, authorization, code):
    headers = {"x-amz-content-sha256": signatures.UNSIGNED, "x-amz-date": "20130524T000000Z"}
    if authorization is not None:
        headers["authorization"] = authorization
    with pytest.raises(S3Error) as told:
        signatures.claim(as_received("GET", f"http://localhost/data/a?{query}", headers))
    assert told.value.code is code


@given(
    authorization=st.text(min_size=1, max_size=80) | RECEIVED.filter(bool) | TEXT.map("AWS4-HMAC-SHA256 ".__add__),
    credential=st.text(max_size=10) | RECEIVED.map(lambda region: f"{KEY}/20130524/{region}/s3/aws4_request"),
    date=st.text(max_size=20) | st.just("20130524T000000Z"),
    headers=st.text(max_size=10) | st.just("x-amz-date"),
)
def test_whatever_comes_as_a_signature_is_refused_by_an_s3_error(authorization, credential, date, headers):
    fields = f"AWS4-HMAC-SHA256 Credential={credential},SignedHeaders=host;{headers},Signature={authorization}"
    for text in (authorization, fields):
        sent = {"authorization": text, "x-amz-date": date, "x-amz-content-sha256": date}
        request = as_received("GET", "http://localhost/", sent)
        with pytest.raises(S3Error):
            verify(request, at=1369353600.0)


# The examples of "Transferring Payload in Multiple Chunks" and "Including Trailing Headers".
EXAMPLE = Claim(
    access_key="AKIAIOSFODNN7EXAMPLE",
    scope="20130524/us-east-1/s3/aws4_request",
    timestamp="20130524T000000Z",
    signed_headers=("host",),
    signature="4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9",
    payload=signatures.SIGNED_CHUNKS,
    expires_s=None,
)
EXAMPLE_SECRET = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"
CHUNKS = [
    (b"a" * 65536, "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648"),
    (b"a" * 1024, "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497"),
    (b"", "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9"),
]


def test_the_chunks_of_the_documented_example_are_right():
    chain = ChunkSignatures(signatures.signing_key(EXAMPLE_SECRET, EXAMPLE.scope), EXAMPLE)
    for data, signature in CHUNKS:
        chain.verify_chunk(sha256(data).hexdigest(), signature)


def test_chunks_in_another_order_are_refused():
    chain = ChunkSignatures(signatures.signing_key(EXAMPLE_SECRET, EXAMPLE.scope), EXAMPLE)
    with pytest.raises(S3Error) as told:
        chain.verify_chunk(sha256(CHUNKS[1][0]).hexdigest(), CHUNKS[1][1])
    assert told.value.code is Code.SignatureDoesNotMatch
