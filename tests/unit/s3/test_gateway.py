"""Who may do what: access keys, users, buckets and requests without a key. boto3 asks a real gateway."""

import os
import time
import urllib.error
import urllib.request
from base64 import b64decode, b64encode
from hashlib import sha256

import pytest
import trio
from botocore.exceptions import ClientError
from urllib3 import encode_multipart_formdata

from harness.in_process.vfs_world import world
from harness.s3.s3_gateway import DOMAIN, gateway
from shoalfs.base.errors import UserError
from shoalfs.client.mount_paths import MountPaths
from shoalfs.host.mountinfo import Mount
from shoalfs.s3 import keys

ANNA, BEN = "7001", "7002"


async def refusal(call) -> str:
    with pytest.raises(ClientError) as told:
        await call
    return told.value.response["Error"]["Code"]


async def fetch(url: str, data: bytes | None = None, method: str | None = None, headers=None) -> tuple[int, bytes]:
    def ask() -> tuple[int, bytes]:
        request = urllib.request.Request(url, data, headers or {}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=10) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()

    return await trio.to_thread.run_sync(ask)


async def test_a_key_has_the_rights_of_its_user(server):
    anna = await server.client(await server.keys.create(ANNA))
    ben = await server.client(await server.keys.create(BEN))
    await anna.put_object(Bucket="data", Key="private", Body=b"1")
    await server.files.chmod("/data/private", 0o600)
    assert (await server.files.stat("/data/private")).uid == int(ANNA)
    assert (await anna.get_object(Bucket="data", Key="private"))["Body"].read() == b"1"
    assert await refusal(ben.get_object(Bucket="data", Key="private")) == "AccessDenied"


async def test_a_key_for_reading_changes_nothing(server):
    await server.files.write("/data/a", b"1")
    reader = await server.client(await server.keys.create("0", read_only=True))
    assert (await reader.get_object(Bucket="data", Key="a"))["Body"].read() == b"1"
    for call in (
        reader.put_object(Bucket="data", Key="a", Body=b"2"),
        reader.delete_object(Bucket="data", Key="a"),
        reader.delete_objects(Bucket="data", Delete={"Objects": [{"Key": "a"}]}),
        reader.create_bucket(Bucket="new"),
        reader.create_multipart_upload(Bucket="data", Key="a"),
        reader.copy_object(Bucket="data", Key="b", CopySource="data/a"),
    ):
        assert await refusal(call) == "AccessDenied"
    assert await server.files.read("/data/a") == b"1"


async def test_a_key_for_one_bucket_reaches_no_other(server):
    await server.files.write("/other/a", b"1")
    client = await server.client(await server.keys.create("0", "data"))
    await client.put_object(Bucket="data", Key="a", Body=b"2")
    for call in (
        client.get_object(Bucket="other", Key="a"),
        client.list_objects_v2(Bucket="other"),
        client.copy_object(Bucket="data", Key="b", CopySource="other/a"),
        client.create_bucket(Bucket="new"),
    ):
        assert await refusal(call) == "AccessDenied"
    assert [bucket["Name"] for bucket in (await client.list_buckets())["Buckets"]] == ["data"]


@pytest.mark.parametrize("outside", ["/other", "../other", "sub/../../other", "sub/up/../other"])
async def test_no_symlink_leads_a_key_for_one_bucket_out_of_it(server, outside):
    await server.files.write("/other/a", b"1")
    await server.files.mkdir("/data/sub")
    await server.files.symlink("..", "/data/sub/up")
    await server.files.symlink(outside, "/data/out")
    await server.files.symlink(f"{outside}/a", "/data/file")
    free = await server.client(await server.keys.create("0"))
    assert (await free.get_object(Bucket="data", Key="file"))["Body"].read() == b"1"
    assert (await free.list_objects_v2(Bucket="data", Prefix="out/"))["KeyCount"] == 1
    client = await server.client(await server.keys.create("0", "data"))
    upload = (await client.create_multipart_upload(Bucket="data", Key="b"))["UploadId"]
    for call in (
        client.get_object(Bucket="data", Key="file"),
        client.get_object(Bucket="data", Key="out/a"),
        client.get_object(Bucket="data", Key="out/none"),
        client.list_objects_v2(Bucket="data", Prefix="out/"),
        client.put_object(Bucket="data", Key="out/new/b", Body=b"2"),
        client.put_object_tagging(Bucket="data", Key="file", Tagging={"TagSet": [{"Key": "k", "Value": "v"}]}),
        client.delete_object(Bucket="data", Key="out/a"),
        client.copy_object(Bucket="data", Key="b", CopySource="data/file"),
        client.upload_part_copy(Bucket="data", Key="b", UploadId=upload, PartNumber=1, CopySource="data/out/a"),
    ):
        assert await refusal(call) == "AccessDenied"
    assert (await client.list_objects_v2(Bucket="data"))["KeyCount"] == 0
    assert [entry.name for entry in await server.files.scandir("/other")] == ["a"]
    await keys.allow_anonymous(server.files, "data", allow=True)
    assert (await fetch(f"http://127.0.0.1:{server.port}/data/file"))[0] == 403


async def test_a_key_for_one_bucket_follows_symlinks_to_it_and_within_it(server):
    await server.files.makedirs("/other/models/snapshots")
    await server.files.write("/other/a", b"outside")
    await server.files.symlink("/other/models/", "/models")
    await server.files.symlink("../blob", "/models/snapshots/weights")
    await server.files.symlink("../a", "/models/out")
    client = await server.client(await server.keys.create("0", "models"))
    for content in (b"new", b"replaced"):
        await client.put_object(Bucket="models", Key="blob", Body=content)
        assert (await client.get_object(Bucket="models", Key="snapshots/weights"))["Body"].read() == content
    assert await refusal(client.get_object(Bucket="models", Key="out")) == "AccessDenied"


async def test_keys_begin_and_end_at_once_on_all_gateways(cluster, server):
    async with gateway(cluster) as second:
        key = await server.keys.create("0")
        assert await second.keys.list() == [key]
        there = await second.client(key)
        await there.list_buckets()
        await server.keys.revoke(key.id)
        assert await refusal(there.list_buckets()) == "InvalidAccessKeyId"
        assert await second.keys.list() == []
        with pytest.raises(UserError):
            await server.keys.revoke(key.id)


async def test_a_key_that_somebody_else_made_is_none(server):
    """Whoever may write to the served directory could put a directory of his own in the place of the keys'."""
    key = await server.keys.create("0")
    client = await server.client(key)
    await client.list_buckets()
    await server.files.chown(f"/.shoal-s3/keys/{key.id}", int(ANNA), int(ANNA))
    assert await refusal(client.list_buckets()) == "InvalidAccessKeyId"
    good = await server.keys.create("0")
    await server.files.rename(f"/.shoal-s3/keys/{good.id}", f"/.shoal-s3/keys/{key.id}")
    assert await refusal(client.list_buckets()) == "InvalidAccessKeyId"


async def test_directories_of_the_gateway_have_to_be_roots(cluster, server):
    await server.files.chmod("/other", 0o1777)
    await server.files.mkdir("/other/.shoal-s3")
    await server.files.chown("/other/.shoal-s3", int(ANNA), int(ANNA))
    with pytest.raises(UserError, match=r"\.shoal-s3"):
        async with gateway(cluster, "/other"):
            pass


async def test_served_directory_that_others_write_to_needs_the_sticky_bit(cluster, server):
    with pytest.raises(UserError, match=r"chmod \+t"):
        async with gateway(cluster, "/other"):
            pass
    await server.files.chmod("/other", 0o1777)
    async with gateway(cluster, "/other"):
        pass


async def test_swapping_the_gateways_directory_changes_nothing(server, monkeypatch):
    monkeypatch.setattr("shoalfs.s3.operations.writes._WHOLE_BYTES_MAX", -1)  # as for a large object
    key = await server.keys.create(BEN)
    await server.files.write("/roots", b"")
    await server.files.chmod("/", 0o777)
    anna = server.files.as_user(int(ANNA), int(ANNA))
    await anna.rename("/.shoal-s3", "/moved")
    await anna.makedirs("/.shoal-s3/uploads")
    await anna.symlink("/roots", "/.shoal-s3/locks")
    await anna.symlink("/made-by-root", f"/.shoal-s3/uploads/{BEN}")
    for headers in ({}, {"If-Match": "*"}):
        assert (await server.send("PUT", "data/a", b"1", headers, key)).status == 200
    assert (await server.files.stat(f"/moved/uploads/{BEN}")).uid == int(BEN)
    with pytest.raises(UserError, match="only root can write"):
        await server.keys.list()


async def test_gateway_uses_a_directory_that_root_made_again(server):
    await server.files.remove_tree("/.shoal-s3")
    key = await server.keys.create("0")
    for _ in range(2):
        assert (await server.send("PUT", "data/a", b"1", key=key)).status == 200


async def test_users_symlink_opens_no_other_bucket_to_the_public(server):
    anna = server.files.as_user(int(ANNA), int(ANNA))
    await anna.symlink("../other", "/data/link")
    await server.files.symlink("/data/link", "/public")
    with pytest.raises(UserError, match=f"symlink of user {ANNA}"):
        await keys.allow_anonymous(server.files, "public", allow=True)
    assert not await keys.allows_anonymous(server.files, "other")
    await server.files.chown("/other", int(ANNA))
    await keys.allow_anonymous(server.files, "public", allow=True)
    assert await keys.allows_anonymous(server.files, "other")


async def test_bucket_that_is_a_symlink_into_a_mount_is_opened_to_the_public(server, monkeypatch):
    mounts = MountPaths([Mount("0:1", "/", "/mnt/shoal", "fuse.shoal", "shoalfs:tcp:a:1")], ["tcp:a:1"])
    monkeypatch.setattr(server.files.shared.walker, "_mounts", mounts)
    await server.files.symlink("/mnt/shoal/other", "/public")
    await keys.allow_anonymous(server.files, "public", allow=True)
    assert await keys.allows_anonymous(server.files, "public")
    await keys.allow_anonymous(server.files, "public", allow=False)
    assert not await keys.allows_anonymous(server.files, "other")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a file to another user")
def test_master_key_that_another_user_planted_is_refused(tmp_path):
    keys.master_key(str(tmp_path / "key"))
    os.chown(tmp_path / "key", int(ANNA), -1)
    with pytest.raises(UserError, match=f"belongs to user {ANNA}"):
        keys.master_key(str(tmp_path / "key"))


async def test_a_wrong_secret_is_refused(server):
    key = await server.keys.create("0")
    client = await server.client(key)
    client.sync._request_signer._credentials.secret_key = "wrong"
    assert await refusal(client.list_buckets()) == "SignatureDoesNotMatch"


async def test_a_key_of_an_unknown_user_is_refused(server):
    client = await server.client(await server.keys.create("nobody-has-this-name"))
    assert await refusal(client.list_buckets()) == "AccessDenied"


async def test_without_a_key_only_allowed_buckets_are_read(server):
    url = f"http://127.0.0.1:{server.port}/data"
    await server.files.write("/data/a", b"1")
    await server.files.write("/data/secret", b"2", mode=0o600)
    assert (await fetch(f"{url}/a"))[0] == 403
    await keys.allow_anonymous(server.files, "data", allow=True)
    assert await fetch(f"{url}/a") == (200, b"1")
    status, listing = await fetch(f"{url}?list-type=2")
    assert status == 200
    assert b"<Key>a</Key>" in listing
    assert (await fetch(f"{url}/secret"))[0] == 403
    assert (await fetch(f"{url}/a", b"3", "PUT"))[0] == 403
    assert (await fetch(f"{url}/a", headers={"x-amz-copy-source": "/other/a"}, method="PUT"))[0] == 403
    assert (await fetch(f"http://127.0.0.1:{server.port}/other/a"))[0] == 403
    assert (await fetch(f"http://127.0.0.1:{server.port}/"))[0] == 403
    await keys.allow_anonymous(server.files, "data", allow=False)
    assert (await fetch(f"{url}/a"))[0] == 403


@pytest.mark.parametrize("version", ["s3", "s3v4"])
async def test_a_presigned_url_needs_no_key(server, version):
    key = await server.keys.create("0")
    client = await server.client(key, signature_version=version)
    put = client.sync.generate_presigned_url(
        "put_object", {"Bucket": "data", "Key": "ä b", "ContentType": "text/x", "Metadata": {"a": "b"}}
    )
    headers = {"content-type": "text/x"} | ({"x-amz-meta-a": "b"} if version == "s3v4" else {})
    assert (await fetch(put, b"1", "PUT", headers))[0] == 200
    found = await (await server.client(key)).head_object(Bucket="data", Key="ä b")
    assert (found["ContentType"], found["Metadata"]) == ("text/x", {"a": "b"})
    get = client.sync.generate_presigned_url("get_object", {"Bucket": "data", "Key": "ä b"})
    assert await fetch(get) == (200, b"1")
    assert (await fetch(get, method="DELETE"))[0] == 403
    assert (await fetch(get.replace("data", "other")))[0] == 403


async def test_a_bucket_may_be_in_the_host(server):
    await server.files.write("/data/a", b"1")
    await keys.allow_anonymous(server.files, "data", allow=True)
    url = f"http://127.0.0.1:{server.port}/a"
    assert await fetch(url, headers={"Host": f"data.{DOMAIN}:{server.port}"}) == (200, b"1")


async def test_an_object_needs_a_length(server):
    """A request without one has an empty body by HTTP, but its client may have meant more."""
    client = await server.client(await server.keys.create("0"), signature_version="s3v4")
    url = client.sync.generate_presigned_url("put_object", {"Bucket": "data", "Key": "a"})
    path = url.partition(str(server.port))[2]
    async with await trio.open_tcp_stream("127.0.0.1", server.port) as stream:
        await stream.send_all(f"PUT {path} HTTP/1.1\r\nHost: 127.0.0.1:{server.port}\r\n\r\n".encode())
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 411 ")
    assert await fetch(url, b"", "PUT") == (200, b"")


async def test_the_checksum_of_joined_parts_is_that_of_the_object(server):
    client = await server.client(await server.keys.create("0"))
    upload = await client.create_multipart_upload(Bucket="data", Key="a", ChecksumAlgorithm="SHA256")
    place = {"Bucket": "data", "Key": "a", "UploadId": upload["UploadId"]}
    part = await client.upload_part(**place, PartNumber=1, Body=b"1", ChecksumAlgorithm="SHA256")
    parts = {"Parts": [{"PartNumber": 1, "ETag": part["ETag"], "ChecksumSHA256": part["ChecksumSHA256"]}]}
    digest = sha256(b64decode(part["ChecksumSHA256"])).digest()
    wrong = client.complete_multipart_upload(**place, MultipartUpload=parts, ChecksumSHA256=part["ChecksumSHA256"])
    assert await refusal(wrong) == "BadDigest"
    whole = b64encode(digest).decode()
    made = await client.complete_multipart_upload(**place, MultipartUpload=parts, ChecksumSHA256=whole)
    assert made["ChecksumSHA256"] == f"{whole}-1"


async def test_a_client_may_say_whose_the_buckets_are(server):
    """So that it neither writes to nor reads from a bucket that somebody else made with the name."""
    await server.files.write("/other/a", b"1")
    await server.files.chown("/other", int(ANNA), int(ANNA))
    client = await server.client(await server.keys.create("0"))
    copy = {"Bucket": "data", "Key": "a", "CopySource": "other/a", "ExpectedBucketOwner": "0"}
    await client.copy_object(**copy, ExpectedSourceBucketOwner=ANNA)
    assert await refusal(client.copy_object(**copy, ExpectedSourceBucketOwner=BEN)) == "AccessDenied"
    assert await refusal(client.get_object(Bucket="other", Key="a", ExpectedBucketOwner=BEN)) == "AccessDenied"
    assert await refusal(client.list_objects_v2(Bucket="none", ExpectedBucketOwner=BEN)) == "NoSuchBucket"


async def test_errors_are_xml_with_the_id_of_the_request(server):
    client = await server.client(await server.keys.create("0"))
    with pytest.raises(ClientError) as told:
        await client.get_object(Bucket="data", Key="<none>")
    answer = told.value.response
    assert answer["Error"]["Code"] == "NoSuchKey"
    assert answer["ResponseMetadata"]["RequestId"] == answer["ResponseMetadata"]["HTTPHeaders"]["x-amz-request-id"]


def test_the_master_key_is_made_once_and_kept_secret(tmp_path):
    path = str(tmp_path / "key")
    made = keys.master_key(path)
    assert len(made) == 32
    assert keys.master_key(path) == made
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600
    (tmp_path / "key").chmod(0o640)
    with pytest.raises(UserError, match="chmod 600"):
        keys.master_key(path)
    (tmp_path / "key").chmod(0o600)
    (tmp_path / "key").write_bytes(b"short")
    with pytest.raises(UserError, match="32 bytes"):
        keys.master_key(path)


async def test_bucket_that_is_a_symlink_is_listed(server):
    await server.files.mkdir("/other/deep")
    await server.files.write("/other/a", b"1")
    for name, target in {"linked": "other/deep", "file": "other/a", "gone": "nothing", "loop": "loop"}.items():
        await server.files.symlink(target, f"/{name}")
    for only, expected in (("", ["data", "linked", "other"]), ("linked", ["linked"])):
        client = await server.client(await server.keys.create("0", only))
        assert [bucket["Name"] for bucket in (await client.list_buckets())["Buckets"]] == expected


async def test_expired_key_is_refused_on_an_open_connection_and_in_urls_and_forms(tmp_path):
    now_s = time.time()
    async with world(tmp_path) as cluster, gateway(cluster, clock=lambda: now_s) as server:
        await server.files.mkdir("/data")
        key, lasting = await server.keys.create("0", life_s=60), await server.keys.create("0")
        client, old = [await server.client(key, signature_version=version) for version in ("s3v4", "s3")]
        urls = [one.sync.generate_presigned_url("get_object", {"Bucket": "data", "Key": "a"}) for one in (client, old)]
        fields = client.sync.generate_presigned_post("data", "b")["fields"]
        form, kind = encode_multipart_formdata({**fields, "file": ("b", b"2")})

        async def answers():
            posted = await fetch(f"http://127.0.0.1:{server.port}/data", form, headers={"Content-Type": kind})
            return [posted, *[await fetch(url) for url in urls]]

        now_s = key.expires.timestamp() - 1
        await client.put_object(Bucket="data", Key="a", Body=b"1")
        assert await answers() == [(204, b""), (200, b"1"), (200, b"1")]
        now_s += 1
        assert await refusal(client.get_object(Bucket="data", Key="a")) == "ExpiredToken"
        assert [(status, b"<Code>ExpiredToken<" in body) for status, body in await answers()] == [(400, True)] * 3
        assert (await server.send("GET", "data/a", key=lasting)).status == 200


async def test_expired_keys_are_removed_a_day_later_with_their_meters(server):
    short, long, lasting = [await server.keys.create("0", life_s=life_s) for life_s in (60, 600, 0)]
    for key in (short, long, lasting):
        assert (await server.send("GET", "data", key=key)).status == 200
    due_s, meters = short.expires.timestamp() + keys.EXPIRED_KEPT_S, server.files.shared.meters._meters
    await server.operations.sweep.remove_expired(due_s - 1)
    assert set(await server.keys.list()) == {short, long, lasting}
    assert f"s3:{short.id}" in meters
    await server.operations.sweep.remove_expired(due_s)
    assert set(await server.keys.list()) == {long, lasting}
    assert {job for job in server.files.shared.meters._meters if "s3:" in job} == {f"s3:{long.id}", f"s3:{lasting.id}"}
    await server.keys.revoke(long.id)
    assert await server.keys.list() == [lasting]


async def test_key_that_expires_has_no_file_that_a_gateway_of_0_10_reads(server):
    """That one reads only files whose names are alphanumeric, and ignores unknown fields."""
    await server.keys.create("0", life_s=60)
    lasting = await server.keys.create("0")
    names = [entry.name for entry in await server.files.scandir("/.shoal-s3/keys")]
    assert (len(names), list(filter(str.isalnum, names))) == (2, [lasting.id])
