"""Buckets, and unsupported features."""

import pytest

from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.messages import Caller


async def refused(call, code):
    with pytest.raises(S3Error) as raised:
        await call
    assert raised.value.code is code, raised.value


async def test_buckets_are_directories(s3):
    await s3(
        "PUT",
        "new-one",
        b"<CreateBucketConfiguration><LocationConstraint>x</LocationConstraint></CreateBucketConfiguration>",
    )
    await s3.files.mkdir("/Made_by_a_mount")
    await s3.files.write("/file", b"")
    await s3("PUT", "bbb/f", b"x")  # makes the gateway's own directory
    await s3("PUT", "bbb/f", b"x")
    assert (await s3("GET", "")).values("Name") == ["Made_by_a_mount", "bbb", "new-one"]
    page = await s3("GET", "?max-buckets=2")
    assert page.values("Name") == ["Made_by_a_mount", "bbb"]
    assert (await s3("GET", f"?continuation-token={page.value('ContinuationToken')}")).values("Name") == ["new-one"]
    assert (await s3("HEAD", "Made_by_a_mount")).status == 200
    assert (await s3("GET", "new-one?location")).body.endswith(b"</LocationConstraint>")
    assert (await s3("PUT", "new-one")).status == 200
    await s3.files.chmod("/", 0o777)
    await refused(s3.as_user(1000)("PUT", "new-one"), Code.BucketAlreadyExists)
    await refused(s3("PUT", "Bad_Name"), Code.InvalidBucketName)
    for call in (s3("HEAD", "none"), s3("DELETE", "none"), s3("HEAD", "file"), s3("GET", "none?location")):
        await refused(call, Code.NoSuchBucket)
    s3.caller = Caller("root", 0, 0, bucket="bbb")
    assert (await s3("GET", "")).values("Name") == ["bbb"]


async def test_a_bucket_is_its_makers_until_he_opens_it(s3):
    await s3.files.chmod("/", 0o1777)
    alice, bob = s3.as_user(1000), s3.as_user(1001)
    await alice("PUT", "hers")
    await alice("PUT", "hers/f", b"x")
    with pytest.raises(PermissionError):
        await bob("GET", "hers/f")
    assert (await bob("GET", "")).values("Name") == []
    assert (await alice("GET", "")).values("Name") == ["hers"]
    await alice.files.chmod("/hers", 0o755)
    assert (await bob("GET", "hers/f")).body == b"x"
    assert (await bob("GET", "")).values("Name") == ["hers"]


async def test_a_request_for_the_bucket_of_somebody_else_is_refused(s3):
    await s3("PUT", "bbb/f", b"x", x_amz_expected_bucket_owner="0")
    for method, headers in (
        ("PUT", {"x_amz_expected_bucket_owner": "1000"}),
        ("GET", {"x_amz_expected_bucket_owner": "1000"}),
        ("PUT", {"x_amz_copy_source": "bbb/f", "x_amz_source_expected_bucket_owner": "1000"}),
    ):
        await refused(s3(method, "bbb/f", **headers), Code.AccessDenied)


async def test_a_bucket_is_deleted_once_it_has_no_objects(s3):
    await s3("PUT", "bbb/d/f", b"x")
    await s3.files.makedirs("/bbb/empty/below")
    await refused(s3("DELETE", "bbb"), Code.BucketNotEmpty)
    assert await s3.files.exists("/bbb/empty/below")
    await s3("DELETE", "bbb/d/f")
    await s3("PUT", "bbb/marker/", b"")
    await refused(s3("DELETE", "bbb"), Code.BucketNotEmpty)
    await s3("DELETE", "bbb/marker/")
    assert (await s3("DELETE", "bbb")).status == 204
    assert not await s3.files.exists("/bbb")


async def test_unsupported_configuration_reads_as_not_configured(s3):
    for name, code in (
        ("lifecycle", Code.NoSuchLifecycleConfiguration),
        ("policy", Code.NoSuchBucketPolicy),
        ("tagging", Code.NoSuchTagSet),
        ("encryption", Code.ServerSideEncryptionConfigurationNotFoundError),
    ):
        await refused(s3("GET", f"bbb?{name}"), code)
        await refused(s3("GET", f"none?{name}"), Code.NoSuchBucket)
        assert (await s3("DELETE", f"bbb?{name}")).status == 204
        await refused(s3("PUT", f"bbb?{name}", b"<x/>"), Code.NotImplemented)
    assert b"VersioningConfiguration" in (await s3("GET", "bbb?versioning")).body
    assert (await s3("GET", "bbb?acl")).value("Permission") == "FULL_CONTROL"
    assert (await s3("GET", "bbb?ownershipControls")).value("ObjectOwnership") == "BucketOwnerEnforced"
    assert await s3.files.exists("/bbb"), "DELETE of a part of its configuration is not one of the bucket"


async def test_request_for_a_subresource_never_changes_the_object(s3):
    await s3("PUT", "bbb/f", b"x")
    for marker in ("acl", "retention", "legal-hold", "torrent", "restore", "select", "attributes"):
        for method in ("PUT", "DELETE", "POST"):
            with pytest.raises(S3Error) as raised:
                await s3(method, f"bbb/f?{marker}", b"<x/>")
            assert raised.value.code in (Code.NotImplemented, Code.AccessControlListNotSupported), (method, marker)
    assert (await s3("GET", "bbb/f")).body == b"x"
