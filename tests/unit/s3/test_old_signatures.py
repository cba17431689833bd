"""Presigned URLs of Signature Version 2, against those of botocore."""

import time
from urllib.parse import quote, urlsplit

import pytest
from botocore.auth import HmacV1QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.s3 import addressing, old_signatures
from shoalfs.s3.errors import Code, S3Error

TEXT = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=20)


def presigned(method: str, path: str, query: str = "", headers: dict[str, str] | None = None) -> str:
    request = AWSRequest(method, f"http://x{path}?{query}".removesuffix("?"), headers or {})
    HmacV1QueryAuth(Credentials("KEY", "secret"), expires=60).add_auth(request)
    return request.url


def verify(method: str, url: str, later_s: float = 0.0, secret: str = "secret") -> None:
    parts = urlsplit(url)
    query = list(addressing.parameters(parts.query))
    claim = old_signatures.claim(dict(query))
    assert claim is not None
    assert claim.access_key == "KEY"
    headers = {name: value for name, value in query if name.startswith(("x-amz-", "content-"))}
    old_signatures.verify(claim, secret, method, parts.path, parts.query, headers, time.time() + later_s)


@given(key=TEXT, kind=TEXT)
def test_whatever_botocore_signs_is_right(key, kind):
    url = presigned(
        "GET", "/data/" + quote(key, safe="/~"), "versionId=1&response-content-type=" + quote(kind, safe="")
    )
    verify("GET", url)


def test_headers_in_the_query_are_signed():
    url = presigned("PUT", "/data/a", "", {"x-amz-meta-a": "b", "content-type": "text/plain"})
    verify("PUT", url)
    with pytest.raises(S3Error) as told:
        verify("PUT", url.replace("x-amz-meta-a=b", "x-amz-meta-a=c"))
    assert told.value.code is Code.SignatureDoesNotMatch


@pytest.mark.parametrize(
    ("method", "path", "later_s", "secret", "code"),
    [
        ("PUT", "/data/a", 0, "secret", Code.SignatureDoesNotMatch),
        ("GET", "/data/b", 0, "secret", Code.SignatureDoesNotMatch),
        ("GET", "/data/a", 0, "other", Code.SignatureDoesNotMatch),
        ("GET", "/data/a", 62, "secret", Code.AccessDenied),
    ],
)
def test_a_wrong_url_is_refused(method, path, later_s, secret, code):
    with pytest.raises(S3Error) as told:
        verify(method, presigned("GET", "/data/a").replace("/data/a", path), later_s, secret)
    assert told.value.code is code


@given(expires=st.text(max_size=15))
def test_whatever_comes_as_a_time_is_refused(expires):
    claim = old_signatures.OldClaim("KEY", expires, "")
    with pytest.raises(S3Error):
        old_signatures.verify(claim, "secret", "GET", "/", "", {}, time.time())


@pytest.mark.parametrize("added", ["%74agging", "response-content-%74ype=text/html", "part%4Eumber=7", "partNumber=0"])
def test_parameter_added_to_a_url_is_refused_also_if_escaped(added):
    url = presigned("PUT", "/data/a", "partNumber=1&uploadId=a")
    verify("PUT", url)
    with pytest.raises(S3Error) as raised:
        verify("PUT", f"{url}&{added}")
    assert raised.value.code is Code.SignatureDoesNotMatch
