"""The headers and query parameters that each operation accepts. Pure.

A client relies on the conditions and options that it sends, so one that is not listed here is refused. That includes
those that S3 will add, and the parameters that select its future operations. Headers outside of S3's vocabulary pass,
as do unknown parameters with a value in requests that only read: proxies and browsers add both.
"""

from collections.abc import Mapping
from typing import Final

from shoalfs.s3 import checksums
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Request
from shoalfs.s3.routing import markers

_ETAG_CONDITIONS: Final = ("if-match", "if-none-match")
_READ_CONDITIONS: Final = (*_ETAG_CONDITIONS, "if-modified-since", "if-unmodified-since")
_SOURCE: Final = (
    "x-amz-copy-source",
    "x-amz-source-expected-bucket-owner",
    *(f"x-amz-copy-source-{name}" for name in _READ_CONDITIONS),
)

_HEADERS: Final[Mapping[str, tuple[str, ...]]] = {
    "GetObject": _READ_CONDITIONS,
    "HeadObject": _READ_CONDITIONS,
    "GetObjectAttributes": (
        *_READ_CONDITIONS,
        "x-amz-object-attributes",
        "x-amz-max-parts",
        "x-amz-part-number-marker",
    ),
    "PutObject": _ETAG_CONDITIONS,
    "PostObject": _ETAG_CONDITIONS,
    "CopyObject": (*_ETAG_CONDITIONS, *_SOURCE),
    "UploadPartCopy": (*_SOURCE, "x-amz-copy-source-range"),
    "CompleteMultipartUpload": (*_ETAG_CONDITIONS, "x-amz-mp-object-size"),
    "AbortMultipartUpload": ("x-amz-if-match-initiated-time",),
    "DeleteObject": ("if-match", "x-amz-if-match-size", "x-amz-if-match-last-modified-time"),
}
_READ_PARAMETERS: Final = (  # clients send them also with empty values, and then they select no operation
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "key-marker",
    "marker",
    "max-buckets",
    "max-keys",
    "max-parts",
    "max-uploads",
    "part-number-marker",
    "partNumber",
    "prefix",
    "start-after",
    "upload-id-marker",
    "version-id-marker",
    "versionId",
)
_PARAMETERS: Final[Mapping[str, tuple[str, ...]]] = {  # of the operations that write, beside their markers
    "DeleteObject": ("versionId",),
    "PutObjectTagging": ("versionId",),
    "DeleteObjectTagging": ("versionId",),
    "PutObjectAcl": ("versionId",),
    "UploadPart": ("partNumber",),
    "UploadPartCopy": ("partNumber",),
}
_AS_COPY: Final = {"PutObject": "CopyObject", "UploadPart": "UploadPartCopy"}

_METADATA: Final = "x-amz-meta-"
_OF_SENDER: Final = ("x-amz-api-version", "x-amz-te", "x-amz-user-agent")  # what SDKs say of themselves
_EVERYWHERE: Final = frozenset(
    [
        # Signature, body and owner: checked for every request.
        "x-amz-content-sha256",
        "x-amz-date",
        "x-amz-decoded-content-length",
        "x-amz-expected-bucket-owner",
        "x-amz-sdk-checksum-algorithm",
        "x-amz-trailer",
        *map(checksums.header, checksums.ALGORITHMS),
        # Descriptions of an object, like its metadata: clients repeat them on requests where S3 gives them no meaning.
        "x-amz-checksum-algorithm",
        "x-amz-checksum-mode",
        "x-amz-checksum-type",
        "x-amz-metadata-directive",
        "x-amz-tagging",
        "x-amz-tagging-directive",
        # Without effect: there are no locks, annotations, archives, bills or temporary keys.
        "x-amz-bypass-governance-retention",
        "x-amz-object-annotation-directive",
        "x-amz-optional-object-attributes",
        "x-amz-request-payer",
        "x-amz-security-token",
        *_OF_SENDER,
    ]
)
_VALUES: Final[Mapping[str, tuple[tuple[str, ...], Code]]] = {  # accepted with these values only, in lower case
    "x-amz-acl": (("private", "bucket-owner-read", "bucket-owner-full-control"), Code.AccessControlListNotSupported),
    "x-amz-bucket-namespace": (("global",), Code.NotImplemented),
    "x-amz-bucket-object-lock-enabled": (("false",), Code.NotImplemented),
    "x-amz-object-ownership": (("bucketownerenforced",), Code.AccessControlListNotSupported),
    "x-amz-storage-class": (
        (
            "standard",
            "reduced_redundancy",
            "standard_ia",
            "onezone_ia",
            "intelligent_tiering",
            "glacier_ir",
            "express_onezone",
        ),
        Code.InvalidStorageClass,
    ),
}
_CHECKED_OF_READS: Final = ("x-amz-", "if-match", "if-unmodified-since")  # the other conditions only save a transfer
_CHECKED_OF_WRITES: Final = ("x-amz-", "if-", "content-range")
_OF_SIGNATURE: Final = ("AWSAccessKeyId", "Expires", "Signature")
_HEADERS_IN_URL: Final = ("x-", "content-md5", "content-type", "response-")  # and labels for logs, such as x-id


def check(request: Request, operation: str, marker: str, *, writes: bool) -> None:
    """Raise S3Error if the request has an option that ``operation`` does not carry out.

    ``marker`` is the parameter that selects the operation.
    """
    if "x-amz-copy-source" in request.headers:
        operation = _AS_COPY.get(operation, operation)
    checked = _CHECKED_OF_WRITES if writes else _CHECKED_OF_READS
    for name, value in request.headers.items():
        if name.startswith(checked) and name not in _EVERYWHERE and not name.startswith(_METADATA):
            _check_header(operation, name, value)
    known = _PARAMETERS.get(operation, ()) if writes else _READ_PARAMETERS
    for name in request.query if writes else markers(request.query):
        is_known = name == marker or name in known or name in _OF_SIGNATURE
        if not is_known and not name.lower().startswith(_HEADERS_IN_URL):
            raise S3Error(Code.NotImplemented, f"The parameter {name} is not supported in this request.")


def is_private(headers: Mapping[str, str]) -> bool:
    """Whether the request asks that only the owner may read the object."""
    return headers.get("x-amz-acl", "").lower() == "private"


def check_form(headers: Mapping[str, str]) -> None:
    """Raise S3Error if the request that brings a form has options in its own headers, which no policy covers."""
    for name in headers:
        if name.startswith(_CHECKED_OF_WRITES) and name not in _OF_SENDER:
            raise S3Error(Code.NotImplemented, f"A form cannot have the header {name}: send it as a field.")


def _check_header(operation: str, name: str, value: str) -> None:
    if name in _VALUES:
        values, code = _VALUES[name]
        if value.lower() not in values:
            raise S3Error(code, f"{name}: {value} is not supported. {code.text}")
    elif name.startswith("x-amz-grant-"):
        raise S3Error(Code.AccessControlListNotSupported)
    elif name not in _HEADERS.get(operation, ()):
        raise S3Error(Code.NotImplemented, f"{operation} does not support the header {name}.", details={"Header": name})
