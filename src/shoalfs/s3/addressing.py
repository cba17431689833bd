"""What a request is about: bucket, key and parameters, from its target, its Host and x-amz-copy-source. Pure."""

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.xml import PARTS_MAX

_DIGITS_MAX: Final = 10
_NEW_BUCKET: Final = re.compile(r"(?!.*\.\.)[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_IPV4: Final = re.compile(r"[0-9]+(\.[0-9]+){3}")
_BUCKET: Final = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,254}")
_BAD_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")


class Address(NamedTuple):
    """Both are empty for a request about the service, ``key`` for one about a bucket."""

    bucket: str
    key: str


class CopySource(NamedTuple):
    bucket: str
    key: str
    version: str  # empty: the present one


def is_bucket_name(name: str) -> bool:
    """Whether a directory of this name is served as a bucket. More names are served than S3 lets be made."""
    return _BUCKET.fullmatch(name) is not None


def is_new_bucket_name(name: str) -> bool:
    """Whether S3 lets a bucket of this name be made."""
    return _NEW_BUCKET.fullmatch(name) is not None and _IPV4.fullmatch(name) is None


def decode(text: str) -> str:
    """Undo percent-encoding. Raises S3Error if the result is no UTF-8, or has a NUL, which no file name can hold."""
    if "%" not in text and text.isascii() and "\0" not in text:
        return text
    if _BAD_ESCAPE.search(text):
        raise S3Error(Code.InvalidURI, "A percent sign must be followed by two hexadecimal digits.")
    try:
        decoded = unquote_to_bytes(text).decode()
    except UnicodeDecodeError as error:
        raise S3Error(Code.InvalidURI, "The URI is not percent-encoded UTF-8.") from error
    if "\0" in decoded:
        raise S3Error(Code.InvalidURI, "The URI contains a NUL character.")
    return decoded


def address(path: str, host: str, domains: Sequence[str] = ()) -> Address:
    """Bucket and key of a request for ``path`` (as it was sent), which begins with "/".

    The bucket is in the host if that is BUCKET.DOMAIN for one of ``domains`` (lower case), otherwise in the path.
    """
    whole = decode(path[1:])
    bucket = bucket_in_host(host, domains)
    if bucket is not None:
        return _checked(bucket, whole)
    bucket, _, key = whole.partition("/")
    return _checked(bucket, key)


def bucket_in_host(host: str, domains: Sequence[str]) -> str | None:
    """The bucket of a virtual host; None if the host is none."""
    for domain in domains:
        name = host_name(host)
        if name.endswith(f".{domain}"):
            return name.removesuffix(f".{domain}")
    return None


def host_name(host: str) -> str:
    """The name in a Host header, without the port."""
    name = host if host.endswith("]") else re.sub(r":[0-9]*$", "", host)
    return name.lower().removesuffix(".")


def parameters(query: str) -> list[tuple[str, str]]:
    """The parameters of a query, in their order, decoded. "+" means a space."""
    return [_parameter(part) for part in query.split("&") if part]


@lru_cache(maxsize=64)  # most are the same in all requests of a client
def _parameter(part: str) -> tuple[str, str]:
    name, _, value = part.replace("+", "%20").partition("=")
    return decode(name), decode(value)


def number(values: Mapping[str, str], name: str, default: int) -> int:
    """The number in the parameter or header ``name``; ``default`` if it is missing or empty. Raises S3Error."""
    text = values.get(name) or str(default)
    if not text.isascii() or not text.isdecimal() or len(text) > _DIGITS_MAX:
        raise S3Error(Code.InvalidArgument, f"{name} must be a number.", details={"ArgumentName": name})
    return int(text)


def part_number(query: Mapping[str, str]) -> int:
    """The parameter partNumber. Raises S3Error."""
    text = query.get("partNumber", "")
    if not text.isascii() or not text.isdecimal() or len(text) > _DIGITS_MAX or not 0 < int(text) <= PARTS_MAX:
        raise S3Error(Code.InvalidArgument, f"Part number must be an integer between 1 and {PARTS_MAX}, inclusive")
    return int(text)


def copy_source(header: str) -> CopySource:
    """Parse x-amz-copy-source: ``[/]BUCKET/KEY[?versionId=ID]`` in percent-encoding."""
    path, _, query = header.partition("?")
    bucket, _, key = decode(path).removeprefix("/").partition("/")
    if not bucket or not key:
        raise S3Error(Code.InvalidArgument, "x-amz-copy-source must be BUCKET/KEY.")
    return CopySource(*_checked(bucket, key), dict(parameters(query)).get("versionId", ""))


def _checked(bucket: str, key: str) -> Address:
    if bucket and not is_bucket_name(bucket):
        raise S3Error(Code.InvalidBucketName, details={"BucketName": bucket})
    if key and not bucket:
        raise S3Error(Code.InvalidURI, "The URI has a key but no bucket.")
    return Address(bucket, key)
