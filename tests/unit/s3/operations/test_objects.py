"""Writing, reading and deleting objects, beside a client that sees the same files."""

import random
from base64 import b64encode
from hashlib import md5, sha256

import pytest
import trio

from harness.in_process.clients import connected
from harness.s3.s3_operations import Gateway
from shoalfs.mds.messages import Op
from shoalfs.mds.ops import state_machine
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations.table import Operations

LARGE = random.Random(1).randbytes(9_000_000)


async def refused(call, code):
    with pytest.raises(S3Error) as raised:
        await call
    assert raised.value.code is code, raised.value
    return raised.value


async def test_an_object_is_a_file_for_other_clients_at_once(cluster, s3):
    async with connected(cluster) as other:
        for name, data in (("empty", b""), ("small", b"small"), ("large", LARGE)):
            pieces = [data[at : at + 300_000] for at in range(0, len(data), 300_000)]
            stored = await s3("PUT", f"bbb/a/{name}", pieces)
            assert stored.headers["etag"] == f'"{md5(data).hexdigest()}"'
            assert await other.read(f"/bbb/a/{name}") == data
            read = await s3("GET", f"bbb/a/{name}")
            assert (read.body, read.length, read.headers["etag"]) == (data, len(data), stored.headers["etag"])
            looked = await s3("HEAD", f"bbb/a/{name}")
            assert (looked.body, looked.length, looked.headers) == (b"", len(data), read.headers)


@pytest.mark.parametrize("size_bytes", [0, 100, 200_000])
async def test_small_object_takes_one_command_once_the_cluster_is_upgraded(
    cluster, s3, monkeypatch, size_bytes, is_whole
):
    await s3("PUT", "bbb/f", LARGE[-50_000:])
    ops, execute, data = [], state_machine._execute, LARGE[:size_bytes]
    monkeypatch.setattr(state_machine, "_execute", lambda *given: ops.append(given[2]) or execute(*given))
    async with connected(cluster) as other, await s3.files.open("/bbb/f") as old:
        await other.read("/bbb/f")
        stored = await s3("PUT", "bbb/f", data, x_amz_meta_a="1")
        assert (ops.count(Op.PUT_FILE), ops.count(Op.TMPFILE)) == (is_whole, not is_whole)
        assert await other.read("/bbb/f") == data
        assert md5(data).hexdigest().encode() in await other.get_xattr("/bbb/f", "user.s3.object")
        assert await old.read_at(0, 50_000) == LARGE[-50_000:]
    read = await s3("GET", "bbb/f")
    assert (read.body, read.headers["etag"], read.headers["x-amz-meta-a"]) == (data, stored.headers["etag"], "1")


async def test_upload_in_pieces_is_committed_once(s3, is_whole):
    await s3("PUT", "bbb/f", [b"piece"] * 5)
    assert (await s3.files.stat("/bbb/f")).data_version == 2, "1 when it is created, and one more for each commit"


async def test_file_changed_by_others_has_a_new_etag_that_is_no_md5(cluster, s3):
    stored = await s3("PUT", "bbb/f", b"one", content_type="text/plain", x_amz_meta_a="1")
    async with connected(cluster) as other:
        await other.write("/bbb/f", b"two")
        await other.write("/bbb/g", b"three")
        changed = await s3("GET", "bbb/f")
        assert changed.body == b"two"
        assert changed.headers["etag"] != stored.headers["etag"]
        assert changed.headers["etag"].endswith('-1"')
        assert (await s3("GET", "bbb/f")).headers["etag"] == changed.headers["etag"]
        made = (await s3("HEAD", "bbb/g")).headers
        assert made["etag"].endswith('-1"')
        assert made["content-type"] == "binary/octet-stream"


async def test_etag_does_not_follow_copied_attributes_to_another_file(s3):
    """As with `cp -a` or `rsync -aX`."""
    stored = await s3("PUT", "bbb/f", b"one", x_amz_meta_a="1")
    value = await s3.files.get_xattr("/bbb/f", "user.s3.object")
    for n in range(5):
        async with await s3.files.open_unnamed("/bbb") as file:
            for _ in range(n):
                await file.write_at(0, b"two")
                await file.sync()
            await file.set_xattr("user.s3.object", value)
            await file.link(f"/bbb/{n}")
        await s3.files.utime(f"/bbb/{n}", mtime_ns=(await s3.files.stat("/bbb/f")).mtime_ns)
        found = (await s3("HEAD", f"bbb/{n}")).headers
        assert (found["etag"] == stored.headers["etag"], found["x-amz-meta-a"]) == (False, "1")
    await s3("DELETE", "bbb/4?tagging")
    await s3.files.write("/bbb/4", b"changed")
    assert "x-amz-meta-a" not in (await s3("HEAD", "bbb/4")).headers


async def test_changed_file_loses_metadata_and_headers_and_keeps_tags(s3):
    described = {"content_type": "text/plain", "content_encoding": "gzip", "x_amz_meta_a": "1", "x_amz_tagging": "t=1"}
    await s3("PUT", "bbb/uploaded", b"one", **described)
    await s3.files.write("/bbb/plain", b"one")
    replace = {"x_amz_metadata_directive": "REPLACE", "x_amz_tagging_directive": "REPLACE"}
    await s3("PUT", "bbb/copied", x_amz_copy_source="bbb/plain", **replace, **described)
    for key in ("uploaded", "copied"):
        assert (await s3("HEAD", f"bbb/{key}")).headers["x-amz-meta-a"] == "1"
        await s3.files.write(f"/bbb/{key}", b"two")
        await s3("PUT", "bbb/again", x_amz_copy_source=f"bbb/{key}")
        for found in (await s3("GET", f"bbb/{key}"), await s3("HEAD", "bbb/again")):
            assert not found.headers.keys() & {"x-amz-meta-a", "content-encoding"}
            assert (found.headers["content-type"], found.headers["x-amz-tagging-count"]) == ("binary/octet-stream", "1")


async def test_an_upload_that_breaks_leaves_nothing(cluster, s3):
    await s3("PUT", "bbb/f", b"before")
    for key in ("f", "new/f"):
        with pytest.raises(S3Error):
            await s3("PUT", f"bbb/{key}", [LARGE[:5_000_000], S3Error(Code.IncompleteBody)])
    async with connected(cluster) as other:
        assert [path async for path, _ in other.walk("/bbb")] == [b"/bbb"]
        assert await other.read("/bbb/f") == b"before"
        assert await other.scandir("/.shoal-s3/uploads/0") == [] if await other.exists("/.shoal-s3/uploads/0") else True


async def test_replaced_object_is_a_new_file_and_readers_keep_the_old(s3, is_whole):
    await s3("PUT", "bbb/f", LARGE)
    async with await s3.files.open("/bbb/f") as before:
        await s3("PUT", "bbb/f", b"new")
        assert bytes(await before.read_at(8_000_000, 100)) == LARGE[8_000_000:8_000_100]
    assert (await s3("GET", "bbb/f")).body == b"new"
    assert is_whole or await s3.files.scandir("/.shoal-s3/uploads/0") == []


async def test_headers_metadata_and_tags_come_back_as_they_were(s3):
    sent = {
        "content_type": "text/html; charset=utf-8",
        "cache_control": "no-store",
        "content_disposition": 'attachment; filename="ä.txt"',
        "content_encoding": "deflate, aws-chunked, gzip",
        "expires": "tomorrow",
        "x_amz_meta_name": "<&\"'> größer",
        "x_amz_tagging": "d&a=1&b%20c=%C3%A4",
    }
    await s3("PUT", "bbb/f", b"x", **sent)
    found = (await s3("GET", "bbb/f")).headers
    for name, value in sent.items():
        if name not in ("content_encoding", "x_amz_tagging"):
            assert found[name.replace("_", "-")] == value
    assert found["content-encoding"] == "deflate, gzip"
    assert found["x-amz-tagging-count"] == "3"
    tags = await s3("GET", "bbb/f?tagging")
    assert (tags.values("Key"), tags.values("Value")) == (["a", "b c", "d"], ["1", "ä", ""])
    new = b"<Tagging><TagSet><Tag><Key>k</Key><Value>&lt;</Value></Tag></TagSet></Tagging>"
    await s3("PUT", "bbb/f?tagging", new)
    assert (await s3("GET", "bbb/f?tagging")).values("Value") == ["<"]
    await s3("DELETE", "bbb/f?tagging")
    assert (await s3("GET", "bbb/f?tagging")).values("Key") == []
    assert (await s3("HEAD", "bbb/f")).headers["x-amz-meta-name"] == sent["x_amz_meta_name"]
    await refused(s3("PUT", "bbb/f", x_amz_meta_a="x" * 2048), Code.MetadataTooLarge)


async def test_ranges_and_parts(s3):
    await s3("PUT", "bbb/f", b"0123456789")
    for asked, data, told in (
        ("bytes=2-4", b"234", "bytes 2-4/10"),
        ("bytes=7-", b"789", "bytes 7-9/10"),
        ("bytes=-3", b"789", "bytes 7-9/10"),
        ("bytes=-30", b"0123456789", "bytes 0-9/10"),
        ("bytes=5-500", b"56789", "bytes 5-9/10"),
    ):
        answer = await s3("GET", "bbb/f", range=asked)
        assert (answer.status, answer.body, answer.headers["content-range"]) == (206, data, told)
    for ignored in ("bytes=4-2", "bytes=1-2,4-5", "lines=1-2", "bytes=-"):
        assert (await s3("GET", "bbb/f", range=ignored)).status == 200
    for beyond in ("bytes=10-", "bytes=-0"):
        error = await refused(s3("GET", "bbb/f", range=beyond), Code.InvalidRange)
        assert error.headers["Content-Range"] == "bytes */10"
    assert (await s3("GET", "bbb/f?partNumber=1")).status == 206
    await refused(s3("GET", "bbb/f?partNumber=2"), Code.InvalidPartNumber)
    await refused(s3("GET", "bbb/f?partNumber=1", range="bytes=1-2"), Code.InvalidRequest)
    await s3("PUT", "bbb/large", LARGE)
    assert (await s3("GET", "bbb/large", range="bytes=1000000-7999999")).body == LARGE[1_000_000:8_000_000]


async def test_conditions_of_reads(s3):
    etag = (await s3("PUT", "bbb/f", b"x")).headers["etag"]
    past, future = "Mon, 01 Jan 2001 00:00:00 GMT", "Fri, 01 Jan 2999 00:00:00 GMT"
    for holds in (
        {"if_match": etag},
        {"if_match": "*"},
        {"if_match": f'"other", {etag}'},
        {"if_none_match": '"other"'},
        {"if_modified_since": past},
        {"if_modified_since": future},
        {"if_modified_since": "no date"},
        {"if_unmodified_since": future},
        {"if_match": etag, "if_unmodified_since": past},
    ):
        assert (await s3("GET", "bbb/f", **holds)).status == 200, holds
    for fails in ({"if_match": '"other"'}, {"if_unmodified_since": past}):
        await refused(s3("GET", "bbb/f", **fails), Code.PreconditionFailed)
    error = await refused(s3("HEAD", "bbb/f", if_none_match=etag, if_modified_since=past), Code.NotModified)
    assert error.headers["ETag"] == etag
    assert (await s3("GET", "bbb/f", range="bytes=0-0", if_range='"other"')).status == 200
    assert (await s3("GET", "bbb/f", range="bytes=0-0", if_range=etag)).status == 206


async def test_conditions_of_writes(s3):
    first = (await s3("PUT", "bbb/f", b"1", if_none_match="*")).headers["etag"]
    await refused(s3("PUT", "bbb/f", b"2", if_none_match="*"), Code.PreconditionFailed)
    second = (await s3("PUT", "bbb/f", b"2", if_match=first)).headers["etag"]
    await refused(s3("PUT", "bbb/f", b"3", if_match=first), Code.PreconditionFailed)
    await refused(s3("PUT", "bbb/g", b"3", if_match=first), Code.NoSuchKey)
    await refused(s3("PUT", "bbb/f", b"3", if_none_match=second), Code.PreconditionFailed)
    await refused(s3("PUT", "bbb/f", b"3", if_none_match="*", if_match=second), Code.NotImplemented)
    await s3("PUT", "bbb/f", b"2", if_none_match=first)
    assert (await s3("GET", "bbb/f")).body == b"2"
    await refused(s3("DELETE", "bbb/f", if_match=first), Code.PreconditionFailed)
    for _ in range(2):
        assert (await s3("DELETE", "bbb/f", if_match=second)).status == 204


async def test_delete_with_false_size_or_time_deletes_nothing(s3):
    def many(size, date):
        conditions = f"<Size>{size}</Size><LastModifiedTime>{date}</LastModifiedTime>"
        return s3("POST", "bbb?delete", f"<Delete><Object><Key>f</Key>{conditions}</Object></Delete>".encode())

    def one(size, date):
        return s3("DELETE", "bbb/f", x_amz_if_match_size=size, x_amz_if_match_last_modified_time=date)

    for delete in (one, many):
        await s3("PUT", "bbb/f", b"123")
        date = (await s3("HEAD", "bbb/f")).headers["last-modified"]
        for wrong, code in (
            (("0", date), Code.PreconditionFailed),
            (("3", "Mon, 01 Jan 2001 00:00:00 GMT"), Code.PreconditionFailed),
            (("", date), Code.InvalidArgument),
            (("3", "today"), Code.InvalidArgument),
        ):
            await refused(one(*wrong), code)
            assert (await many(*wrong)).value("Code") == code.name
        assert await s3.files.exists("/bbb/f")
        await delete("3", date)
        assert not await s3.files.exists("/bbb/f")
    assert (await one("0", date)).status == 204


@pytest.mark.long
async def test_no_conditional_write_of_several_gateways_is_lost(cluster, s3, is_whole):
    """Each counts up an object, and tries again if somebody was faster."""
    await s3("PUT", "bbb/counter", b"0")

    async def count(gateway):
        for _ in range(12):
            while True:
                read = await gateway("GET", "bbb/counter")
                try:
                    await gateway("PUT", "bbb/counter", b"%d" % (int(read.body) + 1), if_match=read.headers["etag"])
                    break
                except S3Error as error:
                    assert error.code is Code.PreconditionFailed

    async with connected(cluster) as second, connected(cluster) as third, trio.open_nursery() as nursery:
        for files in (s3.files, second, third):
            nursery.start_soon(count, Gateway(Operations(files), files))
    assert (await s3("GET", "bbb/counter")).body == b"36"
    assert is_whole or await s3.files.scandir("/.shoal-s3/uploads/0") == []


async def test_only_one_of_many_writers_makes_a_new_object(s3):
    made = []

    async def write(n):
        try:
            await s3("PUT", "bbb/a/b/f", b"%d" % n, if_none_match="*")
            made.append(n)
        except S3Error as error:
            assert error.code is Code.PreconditionFailed

    async with trio.open_nursery() as nursery:
        for n in range(20):
            nursery.start_soon(write, n)
    assert len(made) == 1
    assert (await s3("GET", "bbb/a/b/f")).body == b"%d" % made[0]


# --- names -----------------------------------------------------------------------------------------------------------
async def test_keys_that_are_no_paths_are_refused_and_not_found(s3):
    for key in ("a//b", "/a", "a//", "..", "../x", "a/./b", "a/../b", "/"):
        await refused(s3("PUT", f"bbb/{key}", b"x"), Code.InvalidArgument)
        await refused(s3("GET", f"bbb/{key}"), Code.NoSuchKey)
        assert (await s3("DELETE", f"bbb/{key}")).status == 204
        assert (await s3("GET", f"bbb?list-type=2&prefix={key}")).value("KeyCount") == "0"
    for key in ("n" * 256, "ä" * 128, "a/" * 520):
        await refused(s3("PUT", f"bbb/{key}", b"x"), Code.KeyTooLongError)
        await refused(s3("HEAD", f"bbb/{key}"), Code.NoSuchKey)
    for key in (
        "n" * 255,
        " ",
        "a\n\x01b",
        "ä\U0001f41f",
        "a/" * 12 + ("n" * 249 + "/") * 3 + "b" * 250,
        "...",
        "%2e",
        "a b+c",
        "*",
    ):
        await s3("PUT", f"bbb/{key}", key.encode())
        assert (await s3("GET", f"bbb/{key}")).body == key.encode()
        await s3("DELETE", f"bbb/{key}")
    assert await s3.files.scandir("/bbb") == []


async def test_a_name_is_an_object_or_a_directory(s3):
    await s3("PUT", "bbb/a", b"x")
    await refused(s3("PUT", "bbb/a/b", b"x"), Code.InvalidArgument)
    await refused(s3("PUT", "bbb/a/b/c", b"x"), Code.InvalidArgument)
    await refused(s3("PUT", "bbb/a/", b""), Code.InvalidArgument)
    await refused(s3("GET", "bbb/a/b"), Code.NoSuchKey)
    await refused(s3("GET", "bbb/a/"), Code.NoSuchKey)
    await s3("PUT", "bbb/d/e", b"x")
    await refused(s3("PUT", "bbb/d", b"x"), Code.InvalidArgument)
    await refused(s3("GET", "bbb/d"), Code.NoSuchKey)
    await refused(s3("GET", "bbb/d/"), Code.NoSuchKey)
    assert (await s3("DELETE", "bbb/d")).status == 204
    assert (await s3("GET", "bbb/d/e")).body == b"x"


async def test_a_key_that_ends_in_a_slash_is_a_directory(s3):
    await s3("PUT", "bbb/a/", b"note", x_amz_meta_k="v")
    assert (await s3.files.stat("/bbb/a")).is_dir
    read = await s3("GET", "bbb/a/")
    assert (read.body, read.headers["x-amz-meta-k"]) == (b"note", "v")
    await s3("PUT", "bbb/a/f", b"x")
    assert (await s3("GET", "bbb?list-type=2")).values("Key") == ["a/", "a/f"]
    await s3("DELETE", "bbb/a/")
    assert (await s3("GET", "bbb?list-type=2")).values("Key") == ["a/f"]
    await refused(s3("HEAD", "bbb/a/"), Code.NoSuchKey)
    await s3("DELETE", "bbb/a/f")
    assert await s3.files.scandir("/bbb") == []


async def test_directories_made_for_an_object_go_with_the_last_one(s3):
    await s3.files.mkdir("/bbb/own")
    await s3("PUT", "bbb/own/made/too/f", b"x")
    await s3("PUT", "bbb/own/made/g", b"x")
    await s3("DELETE", "bbb/own/made/too/f")
    assert [entry.name for entry in await s3.files.scandir("/bbb/own/made")] == ["g"]
    await s3("DELETE", "bbb/own/made/g")
    assert await s3.files.scandir("/bbb/own") == []


@pytest.mark.long
async def test_objects_come_and_go_in_one_directory_concurrently(s3):
    async def turn(n):
        for _ in range(10):
            await s3("PUT", f"bbb/a/b/{n}", b"x")
            assert (await s3("GET", f"bbb/a/b/{n}")).body == b"x"
            await s3("DELETE", f"bbb/a/b/{n}")

    async with trio.open_nursery() as nursery:
        for n in range(8):
            nursery.start_soon(turn, n)
    assert await s3.files.scandir("/bbb") == []


# --- users -----------------------------------------------------------------------------------------------------------
async def test_files_belong_to_the_keys_user_who_has_only_his_rights(s3):
    alice, bob = s3.as_user(1000), s3.as_user(1001)
    for name, gateway in (("home", alice), ("other", bob)):
        await s3("PUT", name)
        await s3.files.chown(f"/{name}", gateway.files.user.uid, gateway.files.user.uid)
    await s3.files.chmod("/home", 0o755)
    for _ in range(2):
        await alice("PUT", "home/a/f", b"x")
        status = await s3.files.stat("/home/a/f")
        assert (status.uid, status.gid, status.mode & 0o777) == (1000, 1000, 0o644)
    assert (await s3.files.stat("/home/a")).uid == 1000
    assert (await bob("GET", "home/a/f")).body == b"x"
    for denied in (
        bob("PUT", "home/a/f", b"y"),
        bob("PUT", "home/g", b"y"),
        bob("DELETE", "home/a/f"),
        bob("PUT", "new"),
    ):
        with pytest.raises(PermissionError):
            await denied
    await alice.files.chmod("/home/a/f", 0o600)
    for denied in (bob("GET", "home/a/f"), bob("HEAD", "home/a/f"), bob("GET", "home/a/f?tagging")):
        with pytest.raises(PermissionError):
            await denied
    errors = await bob("POST", "home?delete", b"<Delete><Object><Key>a/f</Key></Object></Delete>")
    assert errors.value("Code") == "AccessDenied"


# --- deleting many, copying ------------------------------------------------------------------------------------------
async def test_many_objects_are_deleted_with_an_answer_for_each(s3):
    keys = [f"d{n % 3}/{n}<&>" for n in range(40)]  # more than are deleted at a time
    for key in keys:
        await s3("PUT", f"bbb/{key}", b"x")
    named = "".join(f"<Object><Key>{key.replace('&', '&amp;').replace('<', '&lt;')}</Key></Object>" for key in keys)
    answer = await s3("POST", "bbb?delete", f"<Delete>{named}<Object><Key>a//b</Key></Object></Delete>".encode())
    assert answer.values("Key") == [*keys, "a//b"]
    assert await s3.files.scandir("/bbb") == []


async def test_a_copy_has_bytes_etag_and_metadata_of_its_source(s3):
    stored = await s3("PUT", "bbb/f", LARGE, content_type="text/plain", x_amz_meta_a="1", x_amz_tagging="t=1")
    copied = await s3("PUT", "bbb/d/g", x_amz_copy_source="/bbb/f")
    assert copied.value("ETag") == stored.headers["etag"]
    read = await s3("GET", "bbb/d/g")
    assert read.body == LARGE
    assert (read.headers["x-amz-meta-a"], read.headers["x-amz-tagging-count"]) == ("1", "1")
    replaced = {"x_amz_metadata_directive": "REPLACE", "x_amz_meta_b": "2"}
    await refused(s3("PUT", "bbb/f", x_amz_copy_source="bbb/f"), Code.InvalidRequest)
    await s3("PUT", "bbb/f", x_amz_copy_source="bbb/f", **replaced)
    read = await s3("GET", "bbb/f")
    assert read.body == LARGE
    assert ("x-amz-meta-a" in read.headers, read.headers["x-amz-meta-b"]) == (False, "2")
    etag = stored.headers["etag"]
    await refused(
        s3("PUT", "bbb/h", x_amz_copy_source="bbb/f", x_amz_copy_source_if_none_match=etag), Code.PreconditionFailed
    )
    await refused(s3("PUT", "bbb/h", x_amz_copy_source="bbb/none"), Code.NoSuchKey)
    await refused(s3("PUT", "bbb/h", x_amz_copy_source="none/f"), Code.NoSuchBucket)
    await s3.files.write("/bbb/small", b"by a mount")
    assert (await s3("PUT", "bbb/h", x_amz_copy_source="bbb/small")).value("ETag").endswith('-1"')
    assert (await s3("GET", "bbb/h")).body == b"by a mount"


async def test_folder_is_renamed_by_copying_and_deleting_its_keys(s3):
    contents = {"": b"note", "empty/": b"", "logs/": b"", "logs/0.txt": b"1"}
    for name, content in contents.items():
        await s3("PUT", f"bbb/old/{name}", content, x_amz_meta_a=name)
    for name in contents:
        await s3("PUT", f"bbb/new/{name}", x_amz_copy_source=f"bbb/old/{name}")
        await s3("DELETE", f"bbb/old/{name}")
    assert [entry.name for entry in await s3.files.scandir("/bbb")] == ["new"]
    for name, content in contents.items():
        read = await s3("GET", f"bbb/new/{name}")
        assert (read.body, read.headers["x-amz-meta-a"]) == (content, name)
        assert read.headers["etag"] == f'"{md5(content).hexdigest()}"'
    await s3("PUT", "bbb/d/", x_amz_copy_source="bbb/new/logs/0.txt")
    assert (await s3("GET", "bbb/d/")).body == b"1"
    await s3("PUT", "bbb/large", bytes(16 * 1024 + 1))
    await refused(s3("PUT", "bbb/d/", x_amz_copy_source="bbb/large"), Code.EntityTooLarge)


async def test_copy_gets_the_checksum_that_is_asked_for(s3):
    await s3("PUT", "bbb/f", b"x")
    copied = await s3("PUT", "bbb/f", x_amz_copy_source="bbb/f", x_amz_checksum_algorithm="SHA256")
    assert copied.value("ChecksumSHA256") == b64encode(sha256(b"x").digest()).decode()


async def test_checksums_are_told_to_those_who_ask(s3):
    stored = await s3("PUT", "bbb/f", b"x")
    name = "x-amz-checksum-crc64nvme"
    assert stored.headers["x-amz-checksum-type"] == "FULL_OBJECT"
    assert name not in (await s3("GET", "bbb/f")).headers
    read = await s3("GET", "bbb/f", x_amz_checksum_mode="ENABLED")
    assert read.headers[name] == stored.headers[name]
    assert name not in (await s3("GET", "bbb/f", x_amz_checksum_mode="ENABLED", range="bytes=0-0")).headers
    told = await s3("GET", "bbb/f?attributes", x_amz_object_attributes="ETag,Checksum,ObjectSize")
    assert (told.value("ObjectSize"), told.value("ChecksumCRC64NVME")) == ("1", stored.headers[name])


async def test_what_is_not_offered_is_refused_instead_of_ignored(s3):
    for headers, code in (
        ({"x_amz_server_side_encryption": "aws:kms"}, Code.NotImplemented),
        ({"x_amz_object_lock_mode": "GOVERNANCE"}, Code.NotImplemented),
        ({"x_amz_acl": "public-read"}, Code.AccessControlListNotSupported),
        ({"x_amz_storage_class": "CHEAP"}, Code.InvalidStorageClass),
    ):
        await refused(s3("PUT", "bbb/f", b"x", **headers), code)
    await refused(s3("GET", "bbb/f?versionId=7"), Code.NoSuchVersion)
    await refused(s3("PUT", "bbb/f?acl", b"x"), Code.AccessControlListNotSupported)
    await refused(s3("PUT", "bbb/f?retention", b"x"), Code.NotImplemented)
    assert await s3.files.scandir("/bbb") == []
