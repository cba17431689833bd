"""What the fields of a form mean: the key, the headers of the same upload by PUT, and the answer."""

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, urlencode

from shoalfs.s3 import xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import XML, Response
from shoalfs.s3.operations.headers import TAGS_MAX

_OF_SIGNATURE: Final = ("x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature")
_HEADERS: Final = ("x-amz-", "content-", "cache-control", "expires", "if-")
_OTHERS: Final = ("key", "bucket", "acl", "tagging", "policy", "redirect", "success_action_")
_HEADER_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9a-z-]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_URL: Final = re.compile(r"https?://[!-~]+")


def has_meaning(name: str) -> bool:
    """Whether a field with this name has an effect on the upload."""
    return name == "file" or name.startswith((*_HEADERS, *_OTHERS))


def completed(fields: Mapping[str, str], bucket: str, filename: str) -> dict[str, str]:
    """The fields as the policy sees them: with the bucket, and the file's name for ${filename}. Raises S3Error."""
    if fields.get("bucket", bucket) != bucket:
        raise S3Error(Code.InvalidArgument, "The bucket in the form differs from that in the URL.")
    name = filename.replace("\\", "/").rpartition("/")[2]
    key = fields.get("key", "").replace("${filename}", name, 1)
    if not key or "\0" in key:
        raise S3Error(Code.InvalidArgument, "The form needs a field key, without NUL, before the file.")
    others = {field: value.replace("${filename}", name, 1) for field, value in fields.items()}
    return others | {"bucket": bucket, "key": key}


def as_headers(fields: Mapping[str, str]) -> dict[str, str]:
    """Return a form's fields as the headers of the same upload.

    Raises S3Error, also if the answer that the form asks for cannot be given.
    """
    headers = {name: value for name, value in fields.items() if name.startswith(_HEADERS) and name not in _OF_SIGNATURE}
    if "acl" in fields:
        headers["x-amz-acl"] = fields["acl"]
    if "tagging" in fields:
        headers["x-amz-tagging"] = urlencode(xml.tags(fields["tagging"].encode(), TAGS_MAX))
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(name) or _CONTROL.search(value):
            raise S3Error(Code.InvalidArgument, f"The field {name} cannot be a header.")
    if _redirect(fields) and not _URL.fullmatch(_redirect(fields)):
        raise S3Error(Code.InvalidArgument, "success_action_redirect must be an HTTP URL.")
    if fields.get("success_action_status", "") not in ("", "200", "201", "204"):
        raise S3Error(Code.InvalidArgument, "success_action_status must be 200, 201 or 204.")
    return headers


def answer(fields: Mapping[str, str], stored: Response, bucket_url: str) -> Response:
    """What the form asks for instead of ``stored``, the answer to a PUT."""
    bucket, key, etag = fields["bucket"], fields["key"], stored.headers["ETag"]
    if redirect := _redirect(fields):
        url, mark, fragment = redirect.partition("#")
        query = urlencode({"bucket": bucket, "key": key, "etag": etag})
        return Response(
            303, {**stored.headers, "Location": f"{url}{'&' if '?' in url else '?'}{query}{mark}{fragment}"}
        )
    location = f"{bucket_url.removesuffix('/')}/{quote(key)}"
    headers = {**stored.headers, "Location": location}
    status = int(fields.get("success_action_status") or 204)
    if status != 201:
        return Response(status, headers)
    content = {"Location": location, "Bucket": bucket, "Key": key, "ETag": etag}
    return Response(201, headers | XML, xml.document("PostResponse", content, namespace=False))


def _redirect(fields: Mapping[str, str]) -> str:
    return fields.get("success_action_redirect") or fields.get("redirect", "")
