"""Signature Version 2 of presigned URLs.

boto3 still makes such URLs by default, and the recipient of one cannot change it. In headers, only
version 4 is accepted. Pure.
"""

import base64
import hmac
from collections.abc import Mapping
from typing import Final, NamedTuple

from shoalfs.s3.addressing import parameters
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.signatures import same, server_time

_SIGNED_PARAMETERS: Final = frozenset(
    [
        "accelerate",
        "acl",
        "analytics",
        "cors",
        "delete",
        "inventory",
        "lifecycle",
        "location",
        "logging",
        "metrics",
        "notification",
        "object-lock",
        "partNumber",
        "policy",
        "replication",
        "requestPayment",
        "response-cache-control",
        "response-content-disposition",
        "response-content-encoding",
        "response-content-language",
        "response-content-type",
        "response-expires",
        "restore",
        "select",
        "select-type",
        "tagging",
        "torrent",
        "uploadId",
        "uploads",
        "versionId",
        "versioning",
        "versions",
        "website",
    ]
)


class OldClaim(NamedTuple):
    access_key: str
    expires: str  # seconds since 1970
    signature: str


def claim(query: Mapping[str, str]) -> OldClaim | None:
    """The signature in the query. None if there is none of this kind."""
    if not query.keys() >= {"AWSAccessKeyId", "Expires", "Signature"}:
        return None
    return OldClaim(query["AWSAccessKeyId"], query["Expires"], query["Signature"])


def verify(
    claimed: OldClaim,
    secret: str,
    method: str,
    resource: str,
    query: str,
    headers: Mapping[str, str],
    now: float,
) -> None:
    """Raise S3Error unless the request was signed with ``secret`` and has not expired at ``now``.

    ``resource``, which is ``/BUCKET/KEY``, and ``query`` are as they were sent. Headers of the query count as headers.
    """
    if not claimed.expires.isascii() or not claimed.expires.isdecimal() or len(claimed.expires) > 12:
        raise S3Error(Code.AccessDenied, "Expires must be a time in seconds since 1970.")
    if int(claimed.expires) < now:
        raise S3Error(Code.AccessDenied, "The request has expired.", details=server_time(now))
    lines = [method, headers.get("content-md5", ""), headers.get("content-type", ""), claimed.expires]
    lines += [f"{name}:{value.strip()}" for name, value in sorted(headers.items()) if name.startswith("x-amz-")]
    # Decoded as for routing: otherwise an escaped letter would hide a parameter from the signature.
    asked = [(name, "=" * ("=" in part), value) for part in query.split("&") for name, value in parameters(part)]
    signed = ["".join(one) for one in sorted(asked, key=lambda one: one[0]) if one[0] in _SIGNED_PARAMETERS]
    text = "\n".join([*lines, resource + ("?" + "&".join(signed) if signed else "")])
    digest = hmac.digest(secret.encode(), text.encode(errors="surrogateescape"), "sha1")
    if not same(base64.b64encode(digest).decode(), claimed.signature):
        raise S3Error(Code.SignatureDoesNotMatch, details={"StringToSign": text})
