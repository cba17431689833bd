"""Multipart uploads: the rules for parts, what the joined object is like, and what is left of an upload."""

import random
import time
from hashlib import md5

import pytest

from harness.in_process.clients import connected
from shoalfs.client.client import AsyncClient
from shoalfs.s3 import checksums
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations import joining

MIB = 1 << 20
FUTURE_NS = 1 << 62
BYTES = random.Random(5).randbytes(17 * MIB + 12_345)
PARTS = [BYTES[: 5 * MIB], BYTES[5 * MIB : 11 * MIB + 7], BYTES[11 * MIB + 7 :]]


async def refused(call, code):
    with pytest.raises(S3Error) as raised:
        await call
    assert raised.value.code is code, raised.value


def named(parts, *numbers):
    chosen = numbers or sorted(parts)
    inner = "".join(f"<Part><PartNumber>{n}</PartNumber><ETag>{parts[n]}</ETag></Part>" for n in chosen)
    return f"<CompleteMultipartUpload>{inner}</CompleteMultipartUpload>".encode()


async def begin(s3, key="d/f", **headers):
    return f"bbb/{key}?uploadId=" + (await s3("POST", f"bbb/{key}?uploads", **headers)).value("UploadId")


async def send(s3, target, parts=PARTS, **headers):
    return {
        n: (await s3("PUT", f"{target}&partNumber={n}", part, **headers)).headers["etag"]
        for n, part in enumerate(parts, 1)
    }


@pytest.mark.long
async def test_joined_object_is_complete_and_shares_its_parts_chunks(cluster, s3):
    target = await begin(s3, content_type="text/plain", x_amz_meta_a="1")
    etags = await send(s3, target)
    async with connected(cluster) as other:
        assert not await other.exists("/bbb/d")
        before = (await other.stat("/bbb")).version
        done = await s3("POST", target, named(etags))
        assert before
        digests = b"".join(md5(part).digest() for part in PARTS)
        assert done.value("ETag") == f'"{md5(digests).hexdigest()}-3"'
        assert await other.read("/bbb/d/f") == BYTES
    read = await s3("GET", "bbb/d/f")
    assert (read.headers["etag"], read.headers["content-type"]) == (done.value("ETag"), "text/plain")
    for number, part in enumerate(PARTS, 1):
        read = await s3("GET", f"bbb/d/f?partNumber={number}")
        assert (read.status, read.body, read.headers["x-amz-mp-parts-count"]) == (206, part, "3")
    assert await s3.files.scandir("/.shoal-s3/uploads/0") == []
    assert (await s3("POST", target, named(etags))).value("ETag") == done.value("ETag"), "an answer that was lost"
    await refused(s3("PUT", f"{target}&partNumber=1", b"x"), Code.NoSuchUpload)


async def test_parts_are_checked_as_s3_does(s3):
    target = await begin(s3)
    etags = await send(s3, target)
    await refused(s3("POST", target, named(etags, 2, 1)), Code.InvalidPartOrder)
    await refused(s3("POST", target, named(etags | {4: '"x"'})), Code.InvalidPart)
    await refused(s3("POST", target, named(etags | {2: etags[1]})), Code.InvalidPart)
    etags[2] = (await s3("PUT", f"{target}&partNumber=2", b"too small")).headers["etag"]
    await refused(s3("POST", target, named(etags)), Code.EntityTooSmall)
    await refused(s3("POST", target, b"<CompleteMultipartUpload/>"), Code.MalformedXML)
    for number in ("0", "10001", "x", ""):
        await refused(s3("PUT", f"{target}&partNumber={number}", b"x"), Code.InvalidArgument)
    await refused(s3("PUT", "bbb/other?partNumber=1&uploadId=" + target.partition("=")[2], b"x"), Code.NoSuchUpload)
    await refused(s3("PUT", "bbb/d/f?partNumber=1&uploadId=../0", b"x"), Code.NoSuchUpload)
    await refused(s3("POST", target, named(etags, 1, 3), x_amz_mp_object_size="1"), Code.InvalidRequest)
    await s3("POST", target, named(etags, 1, 1, 3))
    assert (await s3("GET", "bbb/d/f")).body == PARTS[0] + PARTS[2]


async def test_uploads_and_parts_are_listed_until_they_are_aborted(s3):
    first, second = await begin(s3, "a/b"), await begin(s3, "c<&>")
    third = await begin(s3, "a/b")
    await send(s3, first, [b"1", b"22", b"333"])
    parts = await s3("GET", f"{first}&max-parts=2")
    assert (parts.values("PartNumber"), parts.values("Size")) == (["1", "2"], ["1", "2"])
    assert parts.value("IsTruncated") == "true"
    rest = await s3("GET", f"{first}&part-number-marker={parts.value('NextPartNumberMarker')}")
    assert rest.values("PartNumber") == ["3"]
    page = await s3("GET", "bbb?uploads&max-uploads=1")
    found = page.values("Key")
    while page.value("IsTruncated") == "true":
        after = f"key-marker={page.value('NextKeyMarker')}&upload-id-marker={page.value('NextUploadIdMarker')}"
        page = await s3("GET", f"bbb?uploads&max-uploads=1&{after}")
        found += page.values("Key")
    assert found == ["a/b", "a/b", "c<&>"]
    assert (await s3("GET", "bbb?uploads&delimiter=/")).values("Prefix") == ["", "a/"]
    assert (await s3.as_user(1000)("GET", "bbb?uploads")).values("Key") == []
    for target in (first, second, third):
        assert (await s3("DELETE", target)).status == 204
        await refused(s3("DELETE", target), Code.NoSuchUpload)
        await refused(s3("GET", target), Code.NoSuchUpload)
    assert await s3.files.scandir("/.shoal-s3/uploads/0") == []
    assert await s3.files.scandir("/bbb") == []


async def test_abandoned_uploads_are_removed_and_others_stay(s3):
    old, new = await begin(s3, "old"), await begin(s3, "new")
    await send(s3, old, [b"1"])
    between_ns = time.time_ns()
    await send(s3, new, [b"1"])
    assert await s3.operations.sweep.remove_abandoned(between_ns) == 1
    await refused(s3("GET", old), Code.NoSuchUpload)
    assert (await s3("GET", new)).values("PartNumber") == ["1"]


async def test_sweep_follows_no_symlink_out_of_the_users_directory(s3, monkeypatch):
    await s3.files.chmod("/bbb", 0o777)
    await s3.files.mkdir("/secret", 0o700)
    await s3.files.write("/secret/file", b"root's")
    user = s3.as_user(1000)
    path = "/.shoal-s3/uploads/1000/" + (await begin(user)).partition("=")[2]
    scandir = AsyncClient.scandir

    async def swapping(self, directory="/"):
        """The user swaps the upload for a symlink just after the sweep has listed it."""
        entries = await scandir(self, directory)
        if any(entry.status.is_dir and path.endswith(f"/{entry.name}") for entry in entries):
            await user.files.rmdir(path)
            await user.files.symlink("/secret", path)
        return entries

    monkeypatch.setattr(AsyncClient, "scandir", swapping)
    await s3.operations.sweep.remove_abandoned(FUTURE_NS)
    assert await s3.files.readlink(path) == b"/secret"
    await s3.operations.sweep.remove_abandoned(FUTURE_NS)
    assert await s3.files.read("/secret/file") == b"root's"
    assert await s3.files.scandir("/.shoal-s3/uploads/1000") == []


async def test_sweep_goes_on_after_what_it_cannot_remove(s3, caplog):
    await s3.files.chmod("/bbb", 0o777)
    user, home = s3.as_user(1000), "/.shoal-s3/uploads/1000"
    await user("DELETE", await begin(user))
    for name in ("closed", "nested"):
        await user.files.makedirs(f"{home}/{name}/x/y")
    await user.files.chmod(f"{home}/closed/x", 0)
    await send(user, await begin(user), [b"1"])
    assert await s3.operations.sweep.remove_abandoned(FUTURE_NS) == 2
    assert [entry.name for entry in await s3.files.scandir(home)] == ["closed"]
    assert "'closed' of user 1000 cannot be removed" in caplog.text


async def test_upload_stored_by_release_0_2_is_completed(s3):
    upload_id = "0" * 32
    path = f"/.shoal-s3/uploads/0/{upload_id}"
    await s3.files.makedirs(path, 0o711)
    upload = f'{{"id":"{upload_id}","bucket":"bbb","key":"f","described":{{"metadata":{{"a":"1"}}}},'
    await s3.files.set_xattr(path, "user.s3.upload", f'{upload}"algorithm":"","kind":"","begun_ns":1}}'.encode())
    await s3.files.write(f"{path}/00001", b"x", durable=True)
    status, etag = await s3.files.stat(f"{path}/00001"), md5(b"x").hexdigest()
    part = f'{{"etag":"{etag}","bytes_of":[{status.ino},{status.data_version}]}}'
    await s3.files.set_xattr(f"{path}/00001", "user.s3.object", part.encode())
    await s3("POST", f"bbb/f?uploadId={upload_id}", named({1: etag}))
    read = await s3("GET", "bbb/f")
    assert (read.body, read.headers["x-amz-meta-a"]) == (b"x", "1")


@pytest.mark.long
async def test_parts_are_copied_from_objects(s3):
    source = (await s3("PUT", "bbb/source", BYTES)).headers["etag"]
    await s3("PUT", "bbb/small", b"small")
    for headers in ({}, {"x_amz_checksum_algorithm": "SHA256"}):
        target = await begin(s3, **headers)
        first = await s3(
            "PUT", f"{target}&partNumber=1", x_amz_copy_source="bbb/source", x_amz_copy_source_range="bytes=3-7000002"
        )
        second = await s3(
            "PUT", f"{target}&partNumber=2", x_amz_copy_source="bbb/source", x_amz_copy_source_if_match=source
        )
        third = await s3("PUT", f"{target}&partNumber=3", x_amz_copy_source="bbb/small")
        etags = {n: part.value("ETag") for n, part in enumerate((first, second, third), 1)}
        assert etags[2] == source
        assert first.values("ChecksumSHA256") == ([checksum_of("SHA256", BYTES[3:7000003])] if headers else [])
        await s3("POST", target, named(etags))
        assert (await s3("GET", "bbb/d/f")).body == BYTES[3:7000003] + BYTES + b"small"
        for wrong, code in (("bytes=0-99999999", Code.InvalidRange), ("0-1", Code.InvalidArgument)):
            other = await begin(s3)
            call = s3("PUT", f"{other}&partNumber=1", x_amz_copy_source="bbb/source", x_amz_copy_source_range=wrong)
            await refused(call, code)


def checksum_of(algorithm, data):
    whole = checksums.ALGORITHMS[algorithm].new()
    whole.update(data)
    return checksums.of_digest(algorithm, whole.digest()).value


@pytest.mark.long
async def test_the_joined_object_has_a_checksum(s3, monkeypatch):
    monkeypatch.setattr(joining, "PART_BYTES_MIN", 1)
    parts = [part[: len(part) // 100] for part in PARTS]
    for algorithm, kind in (("", ""), ("CRC64NVME", ""), ("CRC32", "FULL_OBJECT"), ("CRC32", ""), ("SHA256", "")):
        headers = {"x_amz_checksum_algorithm": algorithm} if algorithm else {}
        target = await begin(s3, **headers, **({"x_amz_checksum_type": kind} if kind else {}))
        etags = {}
        for n, part in enumerate(parts, 1):
            name = algorithm or checksums.DEFAULT
            sent = checksums.Checksum(name, checksum_of(name, part))
            etags[n] = (await s3("PUT", f"{target}&partNumber={n}", part, checksum=sent)).headers["etag"]
        done = await s3("POST", target, named(etags))
        value = done.value(f"Checksum{algorithm or 'CRC64NVME'}")
        if kind or algorithm in ("", "CRC64NVME"):
            assert (value, done.value("ChecksumType")) == (
                checksum_of(algorithm or "CRC64NVME", b"".join(parts)),
                "FULL_OBJECT",
            )
        else:
            assert (value[-2:], done.value("ChecksumType")) == ("-3", "COMPOSITE")
        told = await s3(
            "GET", "bbb/d/f?attributes", x_amz_object_attributes="ObjectParts", x_amz_part_number_marker="1"
        )
        assert (told.value("PartsCount"), told.values("Size")) == ("3", [str(len(part)) for part in parts[1:]])
        assert told.values(f"Checksum{name}") == [checksum_of(name, part) for part in parts[1:]]
        part = await s3("GET", "bbb/d/f?partNumber=2", x_amz_checksum_mode="ENABLED")
        assert part.headers[checksums.header(name)] == checksum_of(name, parts[1])
    for wrong in (
        {"x_amz_checksum_algorithm": "SHA1", "x_amz_checksum_type": "FULL_OBJECT"},
        {"x_amz_checksum_algorithm": "X"},
    ):
        await refused(begin(s3, **wrong), Code.InvalidRequest)
    target = await begin(s3, x_amz_checksum_algorithm="SHA256")
    await refused(s3("PUT", f"{target}&partNumber=1", b"x"), Code.InvalidRequest)


async def test_an_upload_can_be_only_for_a_new_object(s3):
    target = await begin(s3)
    etags = await send(s3, target, [b"1"])
    await s3("PUT", "bbb/d/f", b"first")
    await refused(s3("POST", target, named(etags), if_none_match="*"), Code.PreconditionFailed)
    assert (await s3("GET", "bbb/d/f")).body == b"first"
    await s3("POST", target, named(etags))
    assert (await s3("GET", "bbb/d/f")).body == b"1"


async def test_only_those_who_may_write_there_begin_an_upload(s3):
    with pytest.raises(PermissionError):
        await begin(s3.as_user(1000))
    await refused(s3("POST", "none/f?uploads"), Code.NoSuchBucket)
    await refused(s3("POST", "bbb/a//b?uploads"), Code.InvalidArgument)
