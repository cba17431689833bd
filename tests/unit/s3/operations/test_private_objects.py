"""An object is open to no user who could not read its source, or the object that it replaces."""

import pytest

from shoalfs.mds.messages import ACL_ACCESS, ACL_DEFAULT, acl
from shoalfs.mds.messages.acl import AclEntry, Tag
from shoalfs.s3.errors import S3Error

ALICE, BOB, CAROL, LAB = 1000, 1001, 1002, 2000


def listing(carol, other):
    named = AclEntry(Tag.USER, carol, CAROL)
    own = AclEntry(Tag.USER_OBJ, 6), named, AclEntry(Tag.GROUP_OBJ, other), AclEntry(Tag.MASK, 4)
    return acl.encode((*own, AclEntry(Tag.OTHER, other)))


@pytest.fixture
async def alice(s3):
    await s3.files.chown("/bbb", ALICE, ALICE)
    await s3.files.chmod("/bbb", 0o755)
    gateway = s3.as_user(ALICE)
    gateway.files = s3.files.as_user(ALICE, ALICE, (LAB,))
    return gateway


async def readers(s3, key):
    """Bob is in the lab, and Carol in the group of Alice."""
    found = set()
    for uid, gid in (BOB, LAB), (CAROL, ALICE):
        try:
            await s3.files.as_user(uid, gid).read(f"/bbb/{key}")
        except PermissionError:
            continue
        found.add(uid)
    return found


async def upload(alice, key, source="", **headers):
    target = f"bbb/{key}?uploadId=" + (await alice("POST", f"bbb/{key}?uploads", **headers)).value("UploadId")
    if source:
        etag = (await alice("PUT", f"{target}&partNumber=1", x_amz_copy_source=source)).value("ETag")
    else:
        etag = (await alice("PUT", f"{target}&partNumber=1", b"new")).headers["etag"]
    part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    await alice("POST", target, f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode())


@pytest.mark.parametrize(
    ("mode", "gid", "access_list", "expected"),
    [
        (0o644, ALICE, b"", {BOB, CAROL}),
        (0o600, ALICE, b"", set()),
        (0o640, LAB, b"", {BOB}),
        (0o640, LAB + 1, b"", set()),
        (0o640, ALICE, listing(4, 0), {CAROL}),
        (0o644, ALICE, listing(0, 4), {BOB}),
    ],
    ids=["open", "closed", "group", "foreign group", "list allows", "list denies"],
)
async def test_copies_and_replacements_have_the_readers_of_the_old_file(s3, alice, mode, gid, access_list, expected):
    replaced = ["source", "put", "large", "parts", "copied over"]
    for key in replaced:
        await alice.files.write(f"/bbb/{key}", b"old")
        await s3.files.chown(f"/bbb/{key}", ALICE, gid)
        await s3.files.chmod(f"/bbb/{key}", mode)
        if access_list:
            await s3.files.set_xattr(f"/bbb/{key}", ACL_ACCESS.decode(), access_list)
    await alice("PUT", "bbb/open", b"open")
    await alice("PUT", "bbb/copy", x_amz_copy_source="bbb/source")
    await upload(alice, "copied parts", "bbb/source")
    await alice("PUT", "bbb/put", b"new")
    await alice("PUT", "bbb/large", bytes(300_000))
    await upload(alice, "parts")
    await alice("PUT", "bbb/copied over", x_amz_copy_source="bbb/open")
    await alice("PUT", "bbb/source", x_amz_copy_source="bbb/source", x_amz_metadata_directive="REPLACE")
    keys = [*replaced, "copy", "copied parts"]
    assert {key: await readers(s3, key) for key in keys} == dict.fromkeys(keys, expected)


@pytest.mark.parametrize("inherits", [False, True])
async def test_acl_private_leaves_only_the_owner(s3, alice, is_whole, inherits):
    if inherits:
        await s3.files.set_xattr("/bbb", ACL_DEFAULT.decode(), listing(4, 4))
    for key in "open", "later", "replaced":
        await alice("PUT", f"bbb/{key}", b"open")
    for key in "new", "replaced":
        await alice("PUT", f"bbb/{key}", b"secret", x_amz_acl="private")
    await alice("PUT", "bbb/copy", x_amz_copy_source="bbb/open", x_amz_acl="private")
    await upload(alice, "parts", x_amz_acl="private")
    await alice("PUT", "bbb/later?acl", x_amz_acl="private")
    for key in "new", "replaced", "copy", "parts", "later":
        assert not await readers(s3, key), key
        assert (await alice("GET", f"bbb/{key}")).body
    assert await readers(s3, "open") == {BOB, CAROL}
    await alice("PUT", "bbb?acl", x_amz_acl="private")
    assert not await readers(s3, "open")


async def test_private_bytes_do_not_become_the_content_of_a_directory(alice):
    await alice("PUT", "bbb/secret", b"secret", x_amz_acl="private")
    with pytest.raises(S3Error, match="private content"):
        await alice("PUT", "bbb/a/", x_amz_copy_source="bbb/secret")
    await alice("PUT", "bbb/a/", x_amz_acl="private")
