"""The errors of S3: their codes, HTTP statuses and texts."""

import enum
import errno
from collections.abc import Mapping
from typing import Final


@enum.unique
class Code(enum.Enum):
    """The codes that the gateway answers with. The name is the code; the value is its status and the usual text."""

    def __init__(self, status: int, text: str) -> None:
        self.status = status
        self.text = text

    # Authentication and authorization.
    AccessControlListNotSupported = (
        400,
        "There are no access control lists for objects: permissions are those of files.",
    )
    AccessDenied = 403, "Access denied."
    AccessForbidden = 403, "No CORS rule of the bucket allows this origin, method and headers."
    AuthorizationHeaderMalformed = 400, "The Authorization header cannot be parsed."
    AuthorizationQueryParametersError = 400, "The signature in the query is incomplete or cannot be parsed."
    ExpiredToken = 400, "The access key has expired."
    InvalidAccessKeyId = 403, "There is no such access key."
    RequestTimeTooSkewed = 403, "The time of the request differs too much from the server's time."
    SignatureDoesNotMatch = 403, "The signature is wrong: check the secret key and what was signed."
    XAmzContentSHA256Mismatch = 400, "The body does not match x-amz-content-sha256."

    # Malformed requests.
    BadDigest = 400, "The body does not match its Content-MD5 or checksum."
    EntityTooLarge = 400, "The object is larger than allowed."
    EntityTooSmall = 400, "A part that is not the last one is smaller than 5 MiB."
    IncompleteBody = 400, "The body ended before the length that was announced."
    InvalidArgument = 400, "An argument is invalid."
    InvalidBucketName = 400, "The bucket name is not valid."
    InvalidDigest = 400, "Content-MD5 is not a base64-encoded MD5 digest."
    InvalidPart = 400, "A part was not uploaded, or its ETag does not match."
    InvalidPartNumber = 416, "The object has no part with this number."
    InvalidPartOrder = 400, "The parts are not in ascending order."
    InvalidPolicyDocument = 400, "The policy of the form cannot be read."
    InvalidRange = 416, "The range begins after the end of the object."
    InvalidRequest = 400, "The request is invalid."
    InvalidStorageClass = 400, "There is no such storage class."
    InvalidTag = 400, "A tag is invalid."
    InvalidURI = 400, "The URI cannot be parsed."
    KeyTooLongError = 400, "The key is too long."
    MalformedPOSTRequest = 400, "The body is not well-formed multipart/form-data."
    MalformedXML = 400, "The XML is not well-formed, or not what this request needs."
    MaxMessageLengthExceeded = 400, "The request is too large."
    MaxPostPreDataLengthExceededError = 400, "The fields before the file are too large."
    MetadataTooLarge = 400, "User metadata is larger than 2 KiB."
    MissingContentLength = 411, "The request needs a Content-Length header."
    RequestHeaderSectionTooLarge = 400, "The headers are larger than allowed."
    RequestTimeout = 400, "The body did not arrive in time."

    # The state of buckets and objects.
    BucketAlreadyExists = 409, "There is a bucket with this name, and it is not yours."
    BucketNotEmpty = 409, "The bucket is not empty."
    NoSuchBucket = 404, "There is no such bucket."
    NoSuchBucketPolicy = 404, "The bucket has no policy."
    NoSuchCORSConfiguration = 404, "The bucket has no CORS configuration."
    NoSuchKey = 404, "There is no such key."
    NoSuchLifecycleConfiguration = 404, "The bucket has no lifecycle configuration."
    NoSuchPublicAccessBlockConfiguration = 404, "The bucket has no public access block."
    NoSuchTagSet = 404, "There are no tags."
    NoSuchUpload = 404, "There is no such upload: it was completed or aborted, or never begun."
    NoSuchVersion = 404, "There is no such version."
    NoSuchWebsiteConfiguration = 404, "The bucket has no website configuration."
    NotModified = 304, "Not modified."
    ObjectLockConfigurationNotFoundError = 404, "The bucket has no object lock."
    PreconditionFailed = 412, "A precondition of the request failed."
    ReplicationConfigurationNotFoundError = 404, "The bucket has no replication."
    ServerSideEncryptionConfigurationNotFoundError = 404, "The bucket has no encryption configuration."

    # Limits and failures of the gateway.
    InsufficientStorage = 507, "The storage is full."
    InternalError = 500, "The gateway failed: its log has the reason."
    MethodNotAllowed = 405, "This method is not allowed for this resource."
    NotImplemented = 501, "This operation is not supported."
    ServiceUnavailable = 503, "The storage cluster is unavailable: try again."
    SlowDown = 503, "Too many concurrent requests: reduce the request rate."


class S3Error(Exception):
    """A request that ends with an error answer.

    ``details`` become elements of the answer's XML, beside Code, Message, Resource and RequestId; ``headers`` are added
    to it (Content-Range, say).
    """

    def __init__(
        self,
        code: Code,
        text: str = "",
        *,
        details: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(text or code.text)
        self.code = code
        self.details = details or {}
        self.headers = headers or {}

    @property
    def status(self) -> int:
        return self.code.status


_OF_FILES: Final[Mapping[int, Code]] = {
    errno.EACCES: Code.AccessDenied,
    errno.EPERM: Code.AccessDenied,
    errno.EROFS: Code.AccessDenied,
    errno.ENOENT: Code.NoSuchKey,
    errno.ENOTDIR: Code.NoSuchKey,
    errno.EISDIR: Code.NoSuchKey,
    errno.ENAMETOOLONG: Code.KeyTooLongError,
    errno.ENOSPC: Code.InsufficientStorage,
    errno.EDQUOT: Code.InsufficientStorage,
    errno.EBUSY: Code.SlowDown,
    errno.ETIMEDOUT: Code.ServiceUnavailable,
}


def of_file(error: OSError) -> S3Error | None:
    """The answer for an error of a file that an operation has no answer of its own for. None: it is unexpected."""
    code = _OF_FILES.get(error.errno or 0)
    if code is None and isinstance(error, ConnectionError | TimeoutError):
        code = Code.ServiceUnavailable
    return None if code is None else S3Error(code)
