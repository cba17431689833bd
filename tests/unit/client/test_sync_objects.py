"""`shoal sync` with a bucket whose answers the test decides."""

import os
from functools import partial

import pytest

from harness.s3.scripted_s3 import Fault, ScriptedS3
from harness.syncing import files, fill, packed, run
from harness.workloads.varied_tree import kept
from shoalfs.chunkserver.objects import obstore_bucket
from shoalfs.transfer import bucket, places
from shoalfs.transfer.selection import Selection

URL = "s3://bucket/p"


@pytest.fixture
def server():
    with ScriptedS3() as server:
        yield server


@pytest.fixture
def access(server, tmp_path):
    (tmp_path / "keys").write_text("[default]\naws_access_key_id = key\naws_secret_access_key = secret\n")
    return places.Access(endpoint=server.endpoint, region="eu-1", credentials_file=str(tmp_path / "keys"))


@pytest.fixture
def sync(access):
    return partial(run, access=access)


@pytest.mark.long
async def test_round_trip_with_owners_keeps_directories(server, sync, tmp_path):
    source, back = fill(tmp_path / "source", "home/.bashrc", "home/d/a"), tmp_path / "back"
    (source / "empty").mkdir()
    os.setxattr(source / "home", "user.label", b"\xff")
    for path in (source, source / "home"):
        path.chmod(0o700)
        os.chown(path, os.geteuid() or 1234, -1)
    for way in ((source, URL), (URL, back)):
        report = await sync(*way, keeps_owners=True)
        assert report.failures == report.warnings == []
    assert kept(back) == kept(source)
    assert (back.stat().st_mode, back.stat().st_uid) == (0o40700, source.stat().st_uid)
    server.seen.clear()
    await sync(back, URL, keeps_owners=True, deletes=True)
    assert server.requests("PUT") == server.requests("DELETE") == 0


@pytest.mark.long
async def test_records_follow_the_directories_that_need_one(server, sync, tmp_path):
    source = fill(tmp_path / "source", "plain/a", "private/d/a")
    (source / "empty").mkdir()
    for name in (".", "plain", "empty", "private/d", "private"):
        (source / name).chmod(0o700 if name == "private" else 0o755)
    await sync(source, URL)
    private = {"p/private/d/a", "p/private/.shoal-directory"}
    assert set(server.objects) == {"p/plain/a", "p/empty/.shoal-directory", *private}
    (source / "private").chmod(0o755)
    await sync(source, URL)
    assert server.headers["p/private/.shoal-directory"]["x-amz-meta-mode"] == "40755"
    for name in ("empty", "private"):
        (source / name).rename(tmp_path / name)
    await sync(source, URL, deletes=True, selection=Selection((), ["d"]))
    assert set(server.objects) == {"p/plain/a", *private}
    await sync(source, URL, deletes=True)
    assert set(server.objects) == {"p/plain/a"}


@pytest.mark.parametrize("first", ["p/home/", "p/home/.cache/a"])
async def test_stored_record_is_listed_before_the_contents(server, access, monkeypatch, first):
    monkeypatch.setattr(bucket, "PAGE_ENTRIES", 1)
    server.objects = {first: b"", "p/home/.shoal-directory": b""}
    server.headers["p/home/.shoal-directory"] = {"x-amz-meta-mode": "40700", "x-amz-meta-mtime": "1.5"}
    entry, *_ = [one async for page in places.open_bucket(URL, access).scan(bool) for one in page]
    assert (entry.path, entry.mode, entry.mtime_ns) == (b"home", 0o40700, 1_500_000_000)


@pytest.mark.long
@pytest.mark.parametrize(
    ("key", "headers"),
    [("p/d/", {}), ("p/d", {"x-amz-meta-hdi_isfolder": "true"}), ("p/d", {"Content-Type": "application/x-directory"})],
)
async def test_foreign_marker_is_a_directory_of_unknown_mode(server, sync, tmp_path, key, headers):
    server.objects, server.headers = {key: b"", "p/d/a": b"a"}, {key: headers}
    report = await sync(URL, target := tmp_path / "target", keeps_owners=True)
    assert (report.failures, files(target)) == ([], {"d/a"})
    assert report.warnings[0].startswith("d: the source has no owner and mode")
    (target / "d").chmod(0o700)
    await sync(URL, target)
    assert (target / "d").stat().st_mode == 0o40700


@pytest.mark.long
async def test_bytes_with_a_fixed_time_travel_both_ways(sync, tmp_path):
    source = fill(tmp_path / "source", "a")
    for label in "37":
        (source / "a").write_text(label)
        os.utime(source / "a", (0, 0))
        await sync(source, URL)
        await sync(URL, tmp_path / "back")
        assert (tmp_path / "back/a").read_text() == label


async def test_update_keeps_an_object_whose_time_it_cannot_read(server, sync, tmp_path):
    os.utime(fill(source := tmp_path / "source", "a") / "a", (1, 1))
    server.objects, server.faults = {"p/a": b"newer"}, [Fault("HEAD", 403, "AccessDenied", path="p/a")]
    report = await sync(source, URL, updates=True)
    assert (list(dict(report.failures)), server.objects["p/a"]) == (["a"], b"newer")


async def test_update_keeps_an_object_that_an_archive_has_twice(server, sync, tmp_path):
    (tmp_path / "tar").write_bytes(packed(("a", b"first"), ("a", b"second")))
    server.objects = {"p/a": b"newer"}
    report = await sync(tmp_path / "tar", URL, updates=True)
    assert (report.failures, server.objects["p/a"]) == ([], b"newer")


@pytest.mark.long
async def test_throttled_requests_are_repeated_many_times(server, access, monkeypatch):
    monkeypatch.setattr(obstore_bucket, "PAUSE_S", 0.0002)
    server.objects["p/a"] = b"a"
    server.faults = [Fault("GET", 503, "SlowDown", path=path) for path in ("list-type", "p/a") for _ in range(25)]
    tree = places.open_bucket(URL, access)
    [page] = [page async for page in tree.scan(bool)]
    await tree.load(page)
    assert (page[0].data, server.faults) == (b"a", [])


@pytest.mark.long
async def test_throttled_first_request_is_waited_for(server, sync, tmp_path):
    server.objects["p/a"], server.faults = b"a", [Fault("GET", 503, "SlowDown")] * 12
    assert (await sync(URL, tmp_path / "target")).counts["copied"] == 1


@pytest.mark.parametrize(
    ("headers", "cause"),
    [
        ({"Connection": "close"}, "Content-Encoding gzip"),
        ({"x-amz-meta-author": "Zoë"}, "not ASCII"),
        ({"Content-Disposition": "attachment; filename=ü"}, "not ASCII"),
    ],
)
async def test_object_that_obstore_refuses_names_the_cause(server, sync, tmp_path, headers, cause):
    server.objects, server.headers = {"p/a": b"a", "p/b": b"b"}, {"p/a": headers}
    assert cause in dict((await sync(URL, tmp_path / "target")).failures)["a"]
    assert files(tmp_path / "target") == {"b"}


async def test_include_prefers_the_record_to_a_foreign_marker(server, sync, tmp_path):
    server.objects = {"p/home/": b"", "p/home/.shoal-directory": b"", "p/home/a.jpg": b"a"}
    server.headers["p/home/.shoal-directory"] = {"x-amz-meta-mode": "40700"}
    await sync(URL, tmp_path, selection=Selection(["*.jpg"]))
    assert (tmp_path / "home").stat().st_mode == 0o40700
