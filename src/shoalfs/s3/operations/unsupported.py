"""Unsupported features. Requests for their settings get the answer that S3 gives for a bucket that does not use them,
so that tools can continue."""

from collections.abc import Iterator
from typing import Final

from shoalfs.client.client import AsyncClient
from shoalfs.s3 import xml
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.limits import XML_BYTES_MAX
from shoalfs.s3.messages import XML, Request, Response
from shoalfs.s3.operations import headers, names, options
from shoalfs.s3.operations.objects import Objects
from shoalfs.s3.operations.reads import check_version
from shoalfs.s3.routing import About, Operation, Run

_NONE_OF_BUCKET: Final = {
    "encryption": Code.ServerSideEncryptionConfigurationNotFoundError,
    "lifecycle": Code.NoSuchLifecycleConfiguration,
    "object-lock": Code.ObjectLockConfigurationNotFoundError,
    "policy": Code.NoSuchBucketPolicy,
    "policyStatus": Code.NoSuchBucketPolicy,
    "publicAccessBlock": Code.NoSuchPublicAccessBlockConfiguration,
    "replication": Code.ReplicationConfigurationNotFoundError,
    "tagging": Code.NoSuchTagSet,
    "website": Code.NoSuchWebsiteConfiguration,
}
_EMPTY_OF_BUCKET: Final[dict[str, tuple[str, xml.Content]]] = {
    "accelerate": ("AccelerateConfiguration", ""),
    "logging": ("BucketLoggingStatus", ""),
    "notification": ("NotificationConfiguration", ""),
    "ownershipControls": ("OwnershipControls", {"Rule": {"ObjectOwnership": "BucketOwnerEnforced"}}),
    "requestPayment": ("RequestPaymentConfiguration", {"Payer": "BucketOwner"}),
    "versioning": ("VersioningConfiguration", ""),
}
_REMOVABLE: Final = (
    "encryption",
    "lifecycle",
    "ownershipControls",
    "policy",
    "publicAccessBlock",
    "replication",
    "tagging",
    "website",
)


class UnsupportedFeatures:
    def __init__(self, objects: Objects) -> None:
        self._objects = objects

    def table(self) -> Iterator[Operation]:
        """The subresources with a fixed answer. `options.check` refuses all others."""
        for marker, code in _NONE_OF_BUCKET.items():
            yield Operation(f"GetBucket {marker}", "GET", About.BUCKET, self._none(code), marker)
        for marker, (root, content) in _EMPTY_OF_BUCKET.items():
            yield Operation(f"GetBucket {marker}", "GET", About.BUCKET, self._empty(root, content), marker)
        for marker in _REMOVABLE:
            yield Operation(f"DeleteBucket {marker}", "DELETE", About.BUCKET, self._remove, marker, writes=True)
        for about, subject in ((About.BUCKET, "Bucket"), (About.KEY, "Object")):
            yield Operation(f"Get{subject}Acl", "GET", about, self._access, "acl")
            yield Operation(f"Put{subject}Acl", "PUT", about, self._set_access, "acl", writes=True)

    def _none(self, code: Code) -> Run:
        async def answer(request: Request, files: AsyncClient) -> Response:
            await self._objects.check_bucket(files, request.bucket)
            raise S3Error(code, details={"BucketName": request.bucket})

        return answer

    def _empty(self, root: str, content: xml.Content) -> Run:
        async def answer(request: Request, files: AsyncClient) -> Response:
            await self._objects.check_bucket(files, request.bucket)
            return Response(200, XML, xml.document(root, content))

        return answer

    async def _remove(self, request: Request, files: AsyncClient) -> Response:
        """Deleting a configuration that does not exist succeeds in S3."""
        await self._objects.check_bucket(files, request.bucket)
        return Response(204)

    async def _set_access(self, request: Request, files: AsyncClient) -> Response:
        """The only ACL is ``private``, which closes the file or directory to all but its owner."""
        if not options.is_private(request.headers) or await request.body.read_all(XML_BYTES_MAX):
            raise S3Error(Code.AccessControlListNotSupported)
        answer = await self._access(request, files)
        path = names.path_of(request.bucket, request.key) if request.key else names.bucket_path(request.bucket)
        if (mode := (await files.stat(path)).mode) & 0o77:
            await files.chmod(path, mode & ~0o77)
        return answer

    async def _access(self, request: Request, files: AsyncClient) -> Response:
        """The answer of S3 when ACLs are disabled: the owner has full control. File permissions govern all others."""
        if request.key:
            check_version(request)
            uid = (await self._objects.find(files, request.bucket, request.key)).status.uid
        else:
            uid = (await self._objects.check_bucket(files, request.bucket)).uid
        owner = headers.owner(uid)
        return Response(200, XML, _ACCESS % {b"id": owner["ID"].encode(), b"name": owner["DisplayName"].encode()})


_ACCESS: Final = (
    b'<?xml version="1.0" encoding="UTF-8"?>\n'
    b'<AccessControlPolicy xmlns="http://s3.amazonaws.com/doc/2006-03-01/">'
    b"<Owner><ID>%(id)b</ID><DisplayName>%(name)b</DisplayName></Owner><AccessControlList><Grant>"
    b'<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">'
    b"<ID>%(id)b</ID><DisplayName>%(name)b</DisplayName></Grantee><Permission>FULL_CONTROL</Permission>"
    b"</Grant></AccessControlList></AccessControlPolicy>"
)
"""Its grantee has an attribute, which `xml.document` does not write. Both values are digits."""
