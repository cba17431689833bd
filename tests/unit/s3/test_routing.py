"""The choice of an operation."""

import pytest

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Request, Response
from shoalfs.s3.routing import About, Operation, Routes, about


async def nothing(request: Request, files: object) -> Response:
    return Response()


TABLE = [
    Operation("UploadPart", "PUT", About.KEY, nothing, "uploadId", writes=True),
    Operation("PutObject", "PUT", About.KEY, nothing, writes=True),
    Operation("ListBuckets", "GET", About.SERVICE, nothing),
]


@pytest.mark.parametrize(
    ("method", "bucket", "key", "query", "wanted"),
    [
        ("PUT", "data", "a", {}, "PutObject"),
        ("PUT", "data", "a", {"partNumber": "1", "uploadId": ""}, "UploadPart"),
        ("GET", "", "", {"x-id": "ListBuckets"}, "ListBuckets"),
    ],
)
def test_method_subject_and_marker_name_an_operation(method, bucket, key, query, wanted):
    assert Routes(TABLE).choose(method, about(bucket, key), query).name == wanted


def test_a_method_without_an_operation_is_refused():
    with pytest.raises(S3Error) as told:
        Routes(TABLE).choose("PUT", About.BUCKET, {"uploadId": "1"})
    assert told.value.code is Code.MethodNotAllowed
