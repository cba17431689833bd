"""Uploads under quotas, and into granted directories."""

import random

import pytest
import trio

from harness.in_process.clients import administer
from shoalfs.client.client import AsyncClient
from shoalfs.mds import messages as m
from shoalfs.mds.messages.grants import MarkRealm
from shoalfs.s3.errors import Code, S3Error, of_file
from shoalfs.s3.operations import joining
from shoalfs.s3.operations.placing import Publisher

PART = 200_000  # too large to be stored in the metadata
PARTS = [random.Random(n).randbytes(PART) for n in range(4)]
USER, HOME = 1000, "/.shoal-s3/uploads/1000"


@pytest.fixture
async def user(s3, monkeypatch):
    monkeypatch.setattr(joining, "PART_BYTES_MIN", PART)
    await s3.files.chown("/bbb", USER, USER)
    return s3.as_user(USER)


async def limit(cluster, s3, which, parts):
    """A quota of a directory or a user that holds so many parts."""
    kind = m.AccountKind.USER if which == USER else m.AccountKind.DIRECTORY
    account = m.Account(kind, which if which == USER else (await s3.files.stat(which)).ino)
    await administer(cluster, m.Op.SET_QUOTA, m.SetQuota(account, m.Limits(size_bytes=int(parts * PART))))


async def grant(cluster, s3, path):
    await administer(cluster, m.Op.MARK_REALM, MarkRealm((await s3.files.stat(path)).ino, is_last=True))


async def upload(s3, key, parts=PARTS):
    """The target of the upload, and the body that completes it."""
    target = f"{key}?uploadId=" + (await s3("POST", f"{key}?uploads")).value("UploadId")
    named = ""
    for number, part in enumerate(parts, 1):
        etag = (await s3("PUT", f"{target}&partNumber={number}", part)).headers["etag"]
        named += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
    return target, f"<CompleteMultipartUpload>{named}</CompleteMultipartUpload>".encode()


async def is_full(call):
    try:
        await call
    except (S3Error, OSError) as error:
        assert (error if isinstance(error, S3Error) else of_file(error)).code is Code.InsufficientStorage
        return True
    return False


@pytest.mark.parametrize("which", [USER, "/", "/bbb"])
async def test_upload_in_parts_needs_its_size_and_one_part(cluster, user, which):
    await limit(cluster, user, which, 5)
    await user("POST", *await upload(user, "bbb/f"))
    assert (await user("GET", "bbb/f")).body == b"".join(PARTS)
    assert await user.files.scandir(HOME) == []


@pytest.mark.parametrize("refusal", ["quota", "condition"])
async def test_refused_completion_leaves_all_parts(cluster, user, monkeypatch, refusal):
    await limit(cluster, user, USER, 5)
    target, body = await upload(user, "bbb/f")
    before = (await user("GET", target)).values("ETag")
    if refusal == "quota":
        await limit(cluster, user, "/bbb", 2.5)
        assert await is_full(user("POST", target, body))
        await limit(cluster, user, "/bbb", 9)
    else:
        publish = Publisher.publish

        async def overtaken(*arguments):
            await user.files.write("/bbb/f", b"")
            await publish(*arguments)

        monkeypatch.setattr(Publisher, "publish", overtaken)
        with pytest.raises(S3Error, match="condition"):
            await user("POST", target, body, if_none_match="*")
    assert (await user("GET", target)).values("ETag") == before
    await user("POST", target, body)
    assert (await user("GET", "bbb/f")).body == b"".join(PARTS)


async def test_parts_are_held_to_the_quota_of_their_directory(cluster, user):
    await user.files.mkdir("/bbb/small")
    await limit(cluster, user, "/bbb/small", 3.5)
    await upload(user, "bbb/elsewhere")
    first, _ = await upload(user, "bbb/small/a", PARTS[:2])
    second, _ = await upload(user, "bbb/small/new/b", [])
    outcomes = []

    async def send(number):
        outcomes.append(await is_full(user("PUT", f"{second}&partNumber={number}", PARTS[0])))

    async with trio.open_nursery() as nursery:
        for number in (1, 2, 3):
            nursery.start_soon(send, number)
    assert sorted(outcomes) == [False, True, True]
    assert await is_full(user("PUT", f"{first}&partNumber=3", x_amz_copy_source=await source(user)))
    await user("PUT", f"{first}&partNumber=2", PARTS[0])  # in the place of another
    await user("DELETE", first)
    await user("PUT", f"{second}&partNumber=4", PARTS[0])


async def source(s3):
    await s3("PUT", "bbb/source", PARTS[0])
    return "bbb/source"


async def test_object_is_replaced_in_a_full_directory(cluster, user, is_whole):
    await user("PUT", "bbb/f", bytes(4 * PART))
    await limit(cluster, user, "/bbb", 4)
    whole = b"".join(PARTS)
    await user("PUT", "bbb/f", whole[::-1])
    await user("PUT", "bbb/f", x_amz_copy_source="bbb/f", x_amz_metadata_directive="REPLACE")
    assert (await user("GET", "bbb/f")).body == whole[::-1]
    await user("POST", *await upload(user, "bbb/f"))
    assert await is_full(user("PUT", "bbb/f", whole + b"1"))
    with pytest.raises(S3Error):
        await user("PUT", "bbb/f", [PARTS[0], S3Error(Code.IncompleteBody)])
    assert (await user("GET", "bbb/f")).body == whole
    assert await user.files.scandir(HOME) == []


async def test_parts_have_the_pool_and_group_of_their_object(cluster, s3, user):
    await administer(cluster, m.Op.CREATE_POOL, m.CreatePool("other", 1))
    await s3.files.set_xattr("/bbb", "trusted.shoal.pool", b"other")
    await s3.files.chown("/bbb", gid=77)
    await s3.files.chmod("/bbb", 0o2755)
    target, _ = await upload(user, "bbb/f", [b"1"])
    part = f"{HOME}/{target.partition('=')[2]}/00001"
    assert (await s3.files.get_xattr(part, "trusted.shoal.pool"), (await s3.files.stat(part)).gid) == (b"other", 77)


async def test_granted_bucket_takes_replacements_and_parts(cluster, user, is_whole):
    await grant(cluster, user, "/bbb")
    for content in (b"first", b"second"):
        await user("PUT", "bbb/d/f", content)
        assert (await user("GET", "bbb/d/f")).body == content
    target, body = await upload(user, "bbb/d/f")
    await user("PUT", f"{target}&partNumber=1", PARTS[0])
    await user("POST", target, body)
    assert (await user("GET", "bbb/d/f")).body == b"".join(PARTS)
    assert [entry.name for entry in await user.files.scandir("/bbb/d")] == ["f"]
    assert await user.files.scandir(HOME) == []


async def test_spare_name_in_a_granted_bucket_is_hidden_and_swept(cluster, user, monkeypatch):
    await grant(cluster, user, "/bbb")
    await user("PUT", "bbb/f", b"first")

    async def killed(*_):
        raise RuntimeError("the gateway ends here")

    monkeypatch.setattr("shoalfs.s3.operations.writes._WHOLE_BYTES_MAX", -1)  # as for a large object
    with monkeypatch.context() as patched, pytest.raises(RuntimeError):
        patched.setattr(AsyncClient, "rename", killed)
        await user("PUT", "bbb/f", b"second")
    assert len(await user.files.scandir("/bbb")) == 2
    assert (await user("GET", "bbb?list-type=2")).values("Key") == ["f"]
    await user.operations.sweep.remove_abandoned(1 << 62)
    assert [entry.name for entry in await user.files.scandir("/bbb")] == ["f"]
    assert (await user("GET", "bbb/f")).body == b"first"
