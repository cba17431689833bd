"""All operations of the gateway: which request asks for which, and what they share."""

from collections.abc import Sequence
from dataclasses import replace

from shoalfs.client.client import AsyncClient
from shoalfs.s3.addressing import copy_source
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Request, Response
from shoalfs.s3.operations import options
from shoalfs.s3.operations.bucket_cors import BucketCors
from shoalfs.s3.operations.buckets import Buckets
from shoalfs.s3.operations.copying import Copier
from shoalfs.s3.operations.joining import UploadCompletion
from shoalfs.s3.operations.listing import Listing
from shoalfs.s3.operations.multipart import Multipart
from shoalfs.s3.operations.objects import Objects
from shoalfs.s3.operations.placing import Publisher
from shoalfs.s3.operations.reads import Reads
from shoalfs.s3.operations.sweep import Sweep
from shoalfs.s3.operations.unsupported import UnsupportedFeatures
from shoalfs.s3.operations.uploads import Uploads
from shoalfs.s3.operations.writes import Tagging, Writes
from shoalfs.s3.private import PrivateDirectory
from shoalfs.s3.routing import FORM_UPLOAD, About, Operation, Run


class Operations:
    """Builds all operations, and their table.

    ``files`` has the served directory as its root. :meth:`run` must be running.
    """

    def __init__(self, files: AsyncClient) -> None:
        private = PrivateDirectory(files)
        objects = Objects()
        publisher = Publisher(private, objects)
        uploads = Uploads(private, objects, publisher)
        self.sweep = Sweep(files, private)
        self._writes = Writes(objects, publisher)
        self._copier = Copier(objects, publisher, self._writes)
        self._listing = Listing(objects)
        rows: Sequence[Operation] = (
            *_of_objects(Reads(objects), Tagging(objects, publisher)),
            *_of_uploads(Multipart(objects, uploads), UploadCompletion(objects, publisher, uploads)),
            *self._of_buckets(Buckets(objects)),
            *_of_cors(BucketCors(objects)),
            *UnsupportedFeatures(objects).table(),
            *self._without_marker(Reads(objects), Buckets(objects)),
        )
        self.table = [replace(row, run=_checked(objects, row)) for row in rows]

    async def run(self) -> None:
        """Remove abandoned uploads and expired access keys, until cancelled."""
        await self.sweep.run()

    def _of_buckets(self, buckets: Buckets) -> Sequence[Operation]:
        return (
            Operation("GetBucketLocation", "GET", About.BUCKET, buckets.location, "location"),
            Operation("ListObjectVersions", "GET", About.BUCKET, self._listing.versions, "versions"),
            Operation("ListObjectsV2", "GET", About.BUCKET, self._list, "list-type"),
            Operation("DeleteObjects", "POST", About.BUCKET, self._writes.delete_many, "delete", writes=True),
        )

    def _without_marker(self, reads: Reads, buckets: Buckets) -> Sequence[Operation]:
        return (
            Operation("GetObject", "GET", About.KEY, reads.get),
            Operation("HeadObject", "HEAD", About.KEY, reads.head),
            Operation("PutObject", "PUT", About.KEY, self._put, writes=True),
            Operation("DeleteObject", "DELETE", About.KEY, self._writes.delete, writes=True),
            Operation(FORM_UPLOAD, "POST", About.BUCKET, self._writes.put, writes=True),
            Operation("ListObjects", "GET", About.BUCKET, self._listing.v1),
            Operation("HeadBucket", "HEAD", About.BUCKET, buckets.head),
            Operation("CreateBucket", "PUT", About.BUCKET, buckets.create, writes=True),
            Operation("DeleteBucket", "DELETE", About.BUCKET, buckets.delete, writes=True),
            Operation("ListBuckets", "GET", About.SERVICE, buckets.list),
        )

    async def _put(self, request: Request, files: AsyncClient) -> Response:
        """A header makes CopyObject of PutObject."""
        if "x-amz-copy-source" in request.headers:
            return await self._copier.copy(request, files)
        return await self._writes.put(request, files)

    async def _list(self, request: Request, files: AsyncClient) -> Response:
        if request.query["list-type"] != "2":
            raise S3Error(Code.InvalidArgument, "list-type must be 2.", details={"ArgumentName": "list-type"})
        return await self._listing.v2(request, files)


def _checked(objects: Objects, row: Operation) -> Run:
    """The same operation, refused if it has an unsupported option, or if the client expects another owner of the bucket
    or of a copy's source."""

    async def checked(request: Request, files: AsyncClient) -> Response:
        options.check(request, row.name, row.marker, writes=row.writes)
        headers = request.headers
        owners = [(request.bucket, headers.get("x-amz-expected-bucket-owner"))]
        if "x-amz-copy-source" in headers:
            source = copy_source(headers["x-amz-copy-source"])
            owners.append((source.bucket, headers.get("x-amz-source-expected-bucket-owner")))
        for bucket, owner in owners:
            if owner is not None and str((await objects.check_bucket(files, bucket)).uid) != owner:
                raise S3Error(Code.AccessDenied, f"{bucket} does not belong to {owner}.")
        return await row.run(request, files)

    return checked


def _of_objects(reads: Reads, tagging: Tagging) -> Sequence[Operation]:
    return (
        Operation("GetObjectAttributes", "GET", About.KEY, reads.attributes, "attributes"),
        Operation("GetObjectTagging", "GET", About.KEY, tagging.get, "tagging"),
        Operation("PutObjectTagging", "PUT", About.KEY, tagging.put, "tagging", writes=True),
        Operation("DeleteObjectTagging", "DELETE", About.KEY, tagging.delete, "tagging", writes=True),
    )


def _of_cors(cors: BucketCors) -> Sequence[Operation]:
    return (
        Operation("GetBucketCors", "GET", About.BUCKET, cors.get, "cors"),
        Operation("PutBucketCors", "PUT", About.BUCKET, cors.put, "cors", writes=True),
        Operation("DeleteBucketCors", "DELETE", About.BUCKET, cors.delete, "cors", writes=True),
    )


def _of_uploads(multipart: Multipart, joining: UploadCompletion) -> Sequence[Operation]:
    return (
        Operation("CreateMultipartUpload", "POST", About.KEY, multipart.create, "uploads", writes=True),
        Operation("UploadPart", "PUT", About.KEY, multipart.upload_part, "uploadId", writes=True),
        Operation("ListParts", "GET", About.KEY, multipart.list_parts, "uploadId"),
        Operation("CompleteMultipartUpload", "POST", About.KEY, joining.complete, "uploadId", writes=True),
        Operation("AbortMultipartUpload", "DELETE", About.KEY, multipart.abort, "uploadId", writes=True),
        Operation("ListMultipartUploads", "GET", About.BUCKET, multipart.list_uploads, "uploads"),
    )
