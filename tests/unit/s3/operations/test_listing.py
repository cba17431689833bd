"""Listings: order, prefixes, delimiters and pages, against what S3 says they are."""

import errno
import random
from urllib.parse import quote, unquote

import pytest
import trio

from harness.in_process.clients import connected
from harness.s3.s3_operations import gateway
from shoalfs.client.client import AsyncClient
from shoalfs.s3.errors import Code, S3Error
from shoalfs.s3.operations.sorted_names import Directories, SortedNames

KEYS = [
    "a",
    "a-b",
    "b/a!",
    "b/a.txt",
    "b/a/c",
    "b/a0",
    "b.txt",
    "b0",
    "c/d/e/f",
    "c/d/e/g",
    "c/d.x",
    "c/h",
    "ä/ö",
    "z/\x01<&>",
]


def expected(keys, prefix="", delimiter="", after=""):
    """All objects and common prefixes as the documentation defines them, in one order."""
    found = []
    for key in sorted(keys, key=str.encode):
        at = key.find(delimiter, len(prefix)) if delimiter else -1
        item = key if at < 0 else key[: at + len(delimiter)]
        if key.startswith(prefix) and key.encode() > after.encode() and item != after and item not in found:
            found.append(item)
    return found


async def listed(s3, query, **parameters):
    """Everything, by pages; names are decoded."""
    found, token = [], ""
    given = "".join(f"&{name.replace('_', '-')}={quote(value, safe='')}" for name, value in parameters.items())
    while True:
        page = await s3("GET", f"bbb?list-type=2&encoding-type=url{query}{given}{token}")
        keys = page.values("Key")
        prefixes = page.values("Prefix")[1:]
        assert int(page.value("KeyCount")) == len(keys) + len(prefixes)
        found += sorted(map(unquote, keys + prefixes), key=str.encode)
        if page.value("IsTruncated") == "false":
            return found
        token = f"&continuation-token={quote(page.value('NextContinuationToken'))}"


@pytest.fixture
async def filled(s3):
    await s3.files.makedirs("/bbb/b")
    async with trio.open_nursery() as nursery:  # together they share commits
        for key in KEYS:
            nursery.start_soon(s3, "PUT", f"bbb/{key}", b"x")
    return s3


async def test_listings_are_what_the_documentation_says(filled):
    for delimiter in ("", "/", "a", "d/", ".", "x"):
        for prefix in ("", "a", "b", "b/", "b/a", "c/", "c/d/", "c/d/e/f", "none", "none/", "ä/", "z"):
            wanted = expected(KEYS, prefix, delimiter)
            for size in (1, 2, 1000):
                found = await listed(filled, f"&max-keys={size}", prefix=prefix, delimiter=delimiter)
                assert found == wanted, (prefix, delimiter, size)


async def test_listings_begin_after_any_key(filled):
    chance = random.Random(3)
    starts = [*KEYS, "b/", "c/d/", "c/d/e/", "c/d/e0", "0", "zz", "b/a/", "c/", "ä"]
    for start in starts:
        delimiter, prefix = chance.choice(["", "/"]), chance.choice(["", "b/", "c"])
        found = await listed(filled, "", start_after=start, delimiter=delimiter, prefix=prefix)
        assert found == expected(KEYS, prefix, delimiter, start), (start, delimiter, prefix)
        page = await filled("GET", f"bbb?marker={quote(start)}&delimiter={delimiter}&prefix={prefix}&encoding-type=url")
        names = [*page.values("Key"), *page.values("Prefix")[1:]]
        assert sorted(map(unquote, names), key=str.encode) == found


async def test_pages_of_the_first_version_go_on_from_the_last_name(filled):
    found, marker = [], ""
    while True:
        page = await filled("GET", f"bbb?delimiter=/&max-keys=2&encoding-type=url&marker={marker}")
        found += map(unquote, [*page.values("Key"), *page.values("Prefix")[1:]])
        if page.value("IsTruncated") == "false":
            break
        marker = page.value("NextMarker")
    assert sorted(found, key=str.encode) == expected(KEYS, "", "/")


async def test_first_version_encodes_the_prefix_as_s3_documents(s3):
    """boto3 does not decode this element of version 1, whichever server sends it."""
    await s3("PUT", "bbb/p=1/a=b/f", b"x")
    page = await s3("GET", "bbb?prefix=p%3D1/&marker=p%3D&delimiter=%3D&encoding-type=url")
    assert page.values("Prefix") == ["p%3D1/", "p%3D1/a%3D"]
    assert (page.value("Marker"), page.value("Delimiter")) == ("p%3D", "%3D")


async def test_every_object_has_one_version(filled):
    page = await filled("GET", "bbb?versions&prefix=b/&max-keys=2")
    assert page.values("VersionId") == ["null", "null"]
    rest = await filled("GET", f"bbb?versions&prefix=b/&key-marker={page.value('NextKeyMarker')}")
    assert page.values("Key") + rest.values("Key") == expected(KEYS, "b/")


async def test_entries_say_what_a_get_says(filled):
    large = await filled("PUT", "bbb/large", b"x" * 3_000_000)
    await filled.files.write("/bbb/by-mount", b"12345")
    page = await filled("GET", "bbb?list-type=2&prefix=large&fetch-owner=true")
    assert (page.value("ETag"), page.value("Size"), page.value("ID")) == (large.headers["etag"], "3000000", "0")
    page = await filled("GET", "bbb?list-type=2&prefix=by")
    assert page.value("ETag") == (await filled("HEAD", "bbb/by-mount")).headers["etag"]
    assert page.values("ID") == []


@pytest.mark.long
async def test_what_others_make_and_remove_is_seen_in_the_next_listing(cluster, s3):
    async with connected(cluster) as other:
        for n in range(30):
            await other.write(f"/bbb/{n:02}", b"x")
            assert (await s3("GET", "bbb?list-type=2")).values("Key") == [f"{i:02}" for i in range(n + 1)]
        await other.rename("/bbb/00", "/bbb/99")
        assert (await s3("GET", "bbb?list-type=2")).values("Key")[-1] == "99"
        await other.mkdir("/bbb/empty")
        assert (await s3("GET", "bbb?list-type=2")).value("KeyCount") == "30"
        page = await s3("GET", "bbb?list-type=2&delimiter=/")
        assert page.values("Prefix")[1:] == ["empty/"]


async def test_links_and_names_without_text(s3, caplog):
    await s3.files.write("/bbb/f", b"12")
    await s3.files.mkdir("/bbb/d")
    await s3.files.write("/bbb/d/g", b"1")
    await s3.files.write(b"/bbb/\xff", b"1")
    await s3.files.symlink("f", "/bbb/to-file")
    await s3.files.symlink("d", "/bbb/to-directory")
    await s3.files.symlink("none", "/bbb/to-nothing")
    await s3.files.symlink(".", "/bbb/d/loop")
    page = await s3("GET", "bbb?list-type=2")
    assert page.values("Key") == ["d/g", "f", "to-file"]
    assert page.values("Size") == ["1", "2", "2"]
    assert "'/bbb/to-directory' is a symlink to a directory" in caplog.text


async def test_a_user_sees_only_directories_that_he_may_list(s3):
    for key in ("open/f", "closed/f", "g"):
        await s3("PUT", f"bbb/{key}", b"x")
    await s3.files.chmod("/bbb/closed", 0o700)
    await s3.files.chmod("/bbb", 0o755)
    alice = s3.as_user(1000)
    assert (await alice("GET", "bbb?list-type=2")).values("Key") == ["g", "open/f"]
    with pytest.raises(PermissionError):
        await alice("GET", "bbb?list-type=2&prefix=closed/")


async def test_wrong_parameters_are_refused(s3):
    for query in (
        "max-keys=x",
        "max-keys=-1",
        "encoding-type=xml",
        "continuation-token=%ff%fe",
        "continuation-token=a",
    ):
        with pytest.raises(S3Error) as raised:
            await s3("GET", f"bbb?list-type=2&{query}")
        assert raised.value.code is Code.InvalidArgument, query
    assert (await s3("GET", "bbb?list-type=2&max-keys=0")).value("IsTruncated") == "false"
    with pytest.raises(S3Error) as raised:
        await s3("GET", "none?list-type=2")
    assert raised.value.code is Code.NoSuchBucket


@pytest.mark.long
async def test_directory_is_read_once_for_all_pages_until_it_changes(s3):
    await s3.files.write_many((f"/bbb/{n:04}", b"") for n in range(1500))
    reads = []
    scan = s3.files.scan_names

    def counted(path):
        reads.append(path)
        return scan(path)

    s3.files.scan_names = counted
    assert len(await listed(s3, "&max-keys=100")) == 1500
    assert len(reads) <= 2, "a lease may end meanwhile"
    reads.clear()
    await s3("PUT", "bbb/new", b"")
    assert len(await listed(s3, "&max-keys=500")) == 1501
    assert reads


async def test_the_kept_names_stay_within_their_bound(s3):
    for n in range(10):
        await s3.files.mkdir(f"/bbb/{n}")
        await s3.files.write_many((f"/bbb/{n}/{'x' * 50}{i}", b"") for i in range(10))
    kept = Directories(bytes_max=2000)
    for n in range(10):
        _, names = await kept.names(s3.files, f"/bbb/{n}".encode())
        assert len(names) == 10
        assert 0 < kept._kept_bytes <= 2000
    assert kept._kept_bytes == sum(names.size_bytes for _, names in kept._kept.values())


def test_sorted_names_are_a_sequence():
    names = SortedNames([b"b", b"a/", b"a.txt", b"", b"\xc3\xa4"])
    assert list(names) == [b"", b"a.txt", b"a/", b"b", b"\xc3\xa4"]
    assert names[1:3] == [b"a.txt", b"a/"]


@pytest.mark.parametrize("call", ["stat_many", "get_xattr_many"])
async def test_key_that_cannot_be_read_fails_the_listing(cluster, s3, monkeypatch, call):
    """`aws s3 sync --delete` would take a key that is left out for a deleted one."""
    await s3("PUT", "bbb/folder/")

    async def fails(self, asked, *arguments):
        return [OSError(errno.EIO, "Input/output error") for _ in asked]

    async with gateway(cluster) as other:  # it has no records in its cache
        monkeypatch.setattr(AsyncClient, call, fails)
        with pytest.raises(OSError, match="Input/output error"):
            await other("GET", "bbb?list-type=2")
