"""Signature Version 4: what a request claims, and whether its signature is right.

A signature is in the Authorization header or, for a presigned URL, in the query. With an aws-chunked body every chunk
has one that continues the one before; the first continues the request's. See docs.aws.amazon.com, "Authenticating
Requests (AWS Signature Version 4)". Any region is accepted, since there is only one here. Pure.
"""

import hmac
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import lru_cache
from hashlib import sha256
from typing import Final, NamedTuple
from urllib.parse import quote

from shoalfs.s3.errors import Code, S3Error

SKEW_S: Final = 15 * 60  # how much the client's clock may differ
EXPIRES_S_MAX: Final = 7 * 24 * 3600  # of a presigned URL

UNSIGNED: Final = "UNSIGNED-PAYLOAD"
SIGNED_CHUNKS: Final = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
SIGNED_CHUNKS_TRAILER: Final = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"
UNSIGNED_CHUNKS_TRAILER: Final = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"

ALGORITHM: Final = "AWS4-HMAC-SHA256"
_EMPTY_SHA256: Final = sha256().hexdigest()
_TIMESTAMP: Final = "%Y%m%dT%H%M%SZ"
_SPACES: Final = re.compile(r"[ \t]+")
_HEX64: Final = re.compile(r"[0-9a-f]{64}")
_DATE: Final = re.compile(r"[0-9]{8}")
_SECOND: Final = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_OF_QUERY: Final = {f"X-Amz-{name}" for name in ("Credential", "Date", "Expires", "SignedHeaders", "Signature")}


class Claim(NamedTuple):
    """What a signed request says of its signature. Nothing of it is verified."""

    access_key: str
    scope: str  # DATE/REGION/s3/aws4_request
    timestamp: str  # as it was signed: 20130524T000000Z
    signed_headers: tuple[str, ...]
    signature: str
    payload: str  # the SHA-256 of the body in hexadecimal digits, or one of the constants above
    expires_s: int | None  # of a presigned URL; None: the signature is in the header


class Signable(NamedTuple):
    """The parts of a request that are signed. ``path`` and ``query`` are decoded; names of headers are lower case."""

    method: str
    path: str
    query: Sequence[tuple[str, str]]
    headers: Mapping[str, str]


def claim(request: Signable) -> Claim | None:
    """Read the signature of a request. None if it has none. Raises S3Error if it cannot be read."""
    query = dict(request.query)
    authorization = request.headers.get("authorization") or None  # an empty one is none
    in_query = "X-Amz-Algorithm" in query or "X-Amz-Signature" in query
    if authorization is not None and in_query:
        raise S3Error(Code.InvalidArgument, "The request has two signatures: in its header and in its query.")
    if authorization is not None:
        return _of_header(authorization, request.headers)
    if in_query:
        return _of_query(query, request.headers)
    return None


def _old_version() -> S3Error:
    return S3Error(Code.InvalidRequest, f"This kind of signature is not supported: use {ALGORITHM}.")


def _of_header(authorization: str, headers: Mapping[str, str]) -> Claim:
    kind, _, rest = authorization.partition(" ")
    if kind == "AWS":
        raise _old_version()
    if kind != ALGORITHM:
        raise S3Error(Code.InvalidArgument, f"This kind of authorization is not supported: use {ALGORITHM}.")
    fields = dict(_field(part) for part in rest.split(","))
    if fields.keys() != {"Credential", "SignedHeaders", "Signature"}:
        raise _malformed("it needs Credential, SignedHeaders and Signature")
    payload = headers.get("x-amz-content-sha256")
    if payload is None:
        raise S3Error(Code.InvalidRequest, "The header x-amz-content-sha256 is missing.")
    access_key, scope = credential(fields["Credential"], _malformed)
    return Claim(
        access_key=access_key,
        scope=scope,
        timestamp=_timestamp(headers),
        signed_headers=tuple(fields["SignedHeaders"].split(";")),
        signature=fields["Signature"],
        payload=payload,
        expires_s=None,
    )


def _field(part: str) -> tuple[str, str]:
    name, _, value = part.strip().partition("=")
    return name, value


def _of_query(query: Mapping[str, str], headers: Mapping[str, str]) -> Claim:
    if query.get("X-Amz-Algorithm") != ALGORITHM:
        raise _bad_query(f"X-Amz-Algorithm must be {ALGORITHM}")
    if missing := _OF_QUERY - query.keys():
        raise _bad_query(f"{min(missing)} is missing")
    expires = query["X-Amz-Expires"]
    if not expires.isascii() or not expires.isdecimal() or len(expires) > 9 or int(expires) > EXPIRES_S_MAX:
        raise _bad_query(f"X-Amz-Expires must be a number of seconds up to {EXPIRES_S_MAX}")
    access_key, scope = credential(query["X-Amz-Credential"], _bad_query)
    return Claim(
        access_key=access_key,
        scope=scope,
        timestamp=query["X-Amz-Date"],
        signed_headers=tuple(query["X-Amz-SignedHeaders"].split(";")),
        signature=query["X-Amz-Signature"],
        payload=query.get("X-Amz-Content-Sha256", headers.get("x-amz-content-sha256", UNSIGNED)),
        expires_s=int(expires),
    )


def _malformed(what: str) -> S3Error:
    return S3Error(Code.AuthorizationHeaderMalformed, f"The Authorization header cannot be read: {what}.")


def _bad_query(what: str) -> S3Error:
    return S3Error(Code.AuthorizationQueryParametersError, f"The signature in the query cannot be read: {what}.")


@lru_cache(maxsize=64)  # a client has one a day
def credential(text: str, error: Callable[[str], S3Error]) -> tuple[str, str]:
    """Access key and scope. An access key may have slashes."""
    access_key, *scope = text.rsplit("/", 4)
    if not access_key or len(scope) != 4 or not _DATE.fullmatch(scope[0]) or scope[2:] != ["s3", "aws4_request"]:
        raise error("the credential must be KEY/YYYYMMDD/REGION/s3/aws4_request")
    return access_key, "/".join(scope)


def _timestamp(headers: Mapping[str, str]) -> str:
    """Return when the request was signed.

    Date counts only if there is no x-amz-date, and may be in the form of HTTP.
    """
    text = headers.get("x-amz-date", headers.get("date"))
    if text is None:
        raise S3Error(Code.AccessDenied, "A signed request needs the header x-amz-date or date.")
    if "," in text:
        try:
            return parsedate_to_datetime(text).astimezone(UTC).strftime(_TIMESTAMP)
        except ValueError, OverflowError:
            pass
    return text


def verify(claimed: Claim, secret: str, request: Signable, now: float) -> None:
    """Raise S3Error unless ``request`` was signed with ``secret`` and is valid at ``now``, in seconds since 1970."""
    _verify_time(claimed, now)
    if "host" not in claimed.signed_headers:
        raise S3Error(Code.AccessDenied, "The header host must be signed.")
    unsigned = [
        name
        for name in request.headers
        if name.startswith("x-amz-") and name not in claimed.signed_headers and name != "x-amz-content-sha256"
    ]
    if unsigned:
        details = {"HeadersNotSigned": ", ".join(unsigned)}
        raise S3Error(
            Code.AccessDenied, "There were headers present in the request which were not signed", details=details
        )
    canonical = canonical_request(claimed, request)
    text = "\n".join((ALGORITHM, claimed.timestamp, claimed.scope, sha256(canonical).hexdigest()))
    wanted = hmac.digest(signing_key(secret, claimed.scope), text.encode(errors="surrogateescape"), "sha256").hex()
    if not same(wanted, claimed.signature):
        details = {"AWSAccessKeyId": claimed.access_key, "StringToSign": text, "CanonicalRequest": _text(canonical)}
        raise S3Error(Code.SignatureDoesNotMatch, details=details)


def _verify_time(claimed: Claim, now: float) -> None:
    signed_at = _seconds(claimed.timestamp)
    if claimed.expires_s is None:
        if abs(now - signed_at) > SKEW_S:
            details = {"RequestTime": claimed.timestamp, "MaxAllowedSkewMilliseconds": str(SKEW_S * 1000)}
            raise S3Error(Code.RequestTimeTooSkewed, details=server_time(now) | details)
    elif signed_at > now + SKEW_S:
        raise S3Error(Code.AccessDenied, "The request is not valid yet.", details=server_time(now))
    elif signed_at + claimed.expires_s < now:
        raise S3Error(Code.AccessDenied, "The request has expired.", details=server_time(now))
    if claimed.timestamp[:8] != claimed.scope[:8]:
        wrong = _malformed if claimed.expires_s is None else _bad_query
        raise wrong("the credential has another date than the request")


def server_time(now: float) -> dict[str, str]:
    """The server's time, for an answer that says that the client's clock or its URL is wrong."""
    return {"ServerTime": datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")}


@lru_cache(maxsize=64)
def _seconds(timestamp: str) -> float:
    try:
        if _SECOND.fullmatch(timestamp):
            return datetime.fromisoformat(timestamp).timestamp()
    except ValueError:  # there is no such day
        pass
    raise S3Error(Code.AccessDenied, "The date of the signature must be like 20130524T000000Z.")


def canonical_request(claimed: Claim, request: Signable) -> bytes:
    """The text that a client signs the hash of."""
    lines = [request.method, quote(request.path, safe="/~"), _canonical_query(request.query)]
    for name in claimed.signed_headers:
        value = request.headers.get(name)
        if value is None:
            raise S3Error(Code.SignatureDoesNotMatch, f"The header {name} is signed, but missing.")
        lines.append(f"{name}:{_trimmed(value)}")
    lines += ["", ";".join(claimed.signed_headers), claimed.payload]
    return "\n".join(lines).encode(errors="surrogateescape")


def _canonical_query(query: Iterable[tuple[str, str]]) -> str:
    return _in_order(tuple([pair for pair in query if pair[0] != "X-Amz-Signature"]))


@lru_cache(maxsize=16)  # most requests of a client have the same parameters
def _in_order(query: tuple[tuple[str, str], ...]) -> str:
    pairs = sorted((quote(name, safe="~"), quote(value, safe="~")) for name, value in query)
    return "&".join(f"{name}={value}" for name, value in pairs)


def _trimmed(value: str) -> str:
    return _SPACES.sub(" ", value).strip(" ") if "  " in value or "\t" in value else value.strip(" ")


def _text(canonical: bytes) -> str:
    return canonical.decode(errors="replace")


def same(wanted: str, given: str) -> bool:
    """Compare in constant time, so that the time of a refusal does not reveal how much was right."""
    return hmac.compare_digest(wanted.encode(), given.encode(errors="surrogateescape"))


@lru_cache(maxsize=1024)
def signing_key(secret: str, scope: str) -> bytes:
    """The key for all signatures of a scope: a day, in a region."""
    key = b"AWS4" + secret.encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(errors="surrogateescape"), "sha256")
    return key


class ChunkSignatures:
    """The chain of signatures of an aws-chunked body."""

    def __init__(self, key: bytes, claimed: Claim) -> None:
        self._key = key
        self._when = f"{claimed.timestamp}\n{claimed.scope}"
        self._last = claimed.signature

    def verify_chunk(self, digest: str, signature: str) -> None:
        """Raise S3Error unless ``signature`` is that of the next chunk, whose data has the SHA-256 ``digest``."""
        self._verify(f"{ALGORITHM}-PAYLOAD", f"{_EMPTY_SHA256}\n{digest}", signature)

    def verify_trailer(self, trailer: bytes, signature: str) -> None:
        """Verify the signature of the trailer, which is ``name:value\\n`` for each header behind the last chunk."""
        self._verify(f"{ALGORITHM}-TRAILER", sha256(trailer).hexdigest(), signature)

    def _verify(self, kind: str, signed: str, signature: str) -> None:
        text = f"{kind}\n{self._when}\n{self._last}\n{signed}"
        wanted = hmac.digest(self._key, text.encode(errors="surrogateescape"), "sha256").hex()
        if not same(wanted, signature):
            raise S3Error(Code.SignatureDoesNotMatch, "The signature of a chunk of the body is wrong.")
        self._last = wanted


def is_digest(payload: str) -> bool:
    """Whether x-amz-content-sha256 is the SHA-256 of the body."""
    return _HEX64.fullmatch(payload) is not None
