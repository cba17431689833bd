"""What each documented answer of a store means, over HTTP, and that no text has a secret in it."""

import os
import sys
import threading

import pytest

from harness.s3.scripted_s3 import Fault, ScriptedS3
from shoalfs.base.errors import UserError
from shoalfs.chunkserver.objects.bucket import NoSuchObject, ObjectExists, StoreAway
from shoalfs.chunkserver.objects.location import ObjectLocation
from shoalfs.chunkserver.objects.obstore_bucket import ObstoreBucket

KEY, SECRET = "key-of-the-test", "secret-of-the-test"
KEYS = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}


@pytest.fixture
def server():
    with ScriptedS3() as server:
        yield server


@pytest.fixture
def bucket(server):
    return ObstoreBucket(ObjectLocation("s3://bucket/pre/fix", server.endpoint, "eu-1"), KEYS, read_s=2, write_s=2)


def local(tmp_path) -> ObstoreBucket:
    return ObstoreBucket(ObjectLocation(f"file://{tmp_path}/objects"), {})


@pytest.fixture(params=["s3", "file"])
def either(request, tmp_path):
    return request.getfixturevalue("bucket") if request.param == "s3" else local(tmp_path)


def test_both_kinds_of_bucket_behave_the_same(either):
    either.create("data/1/a", b"0123456789")
    with pytest.raises(ObjectExists):
        either.create("data/1/a", b"other")
    either.replace("beat", b"1")
    either.replace("beat", b"2")
    assert (either.read("data/1/a"), either.read("beat")) == (b"0123456789", b"2")
    assert list(map(bytes, either.read_ranges("data/1/a", [(7, 9), (1, 2), (99, 5)]))) == [b"789", b"12", b""]
    assert [one.name for one in either.listed("")] == ["beat", "data/1/a"]
    assert either.listed("data") == [("data/1/a", 10)]
    assert either.listed("nothing") == either.folders("nothing") == []
    assert either.folders("data") == ["data/1"]
    either.delete(["data/1/a", "data/1/b"])
    for read in (either.read, lambda name: either.read_ranges(name, [(0, 1)])):
        with pytest.raises(NoSuchObject):
            read("data/1/a")


def test_both_kinds_of_bucket_stream_a_range(either):
    data = os.urandom(5_000_000)
    either.create("a", data)
    for start, length in (3, 4_900_000), (4_000_000, 2_000_000), (5_000_000, 10):
        assert b"".join(either.stream("a", start, length)) == data[start : start + length]
    assert either.counters["object_received_bytes"] == 5_900_000
    with pytest.raises(NoSuchObject):
        next(either.stream("b", 0, 1))


def test_a_stream_is_one_request_and_yields_before_its_end(server):
    bucket = ObstoreBucket(ObjectLocation("s3://bucket/pre/fix", server.endpoint, "eu-1"), KEYS)
    data, goes_on = os.urandom(4_000_000), threading.Event()
    bucket.create("a", data)
    server.faults.append(Fault("GET", halfway=goes_on.wait))
    pieces = bucket.stream("a", 0, len(data))
    try:
        first = next(pieces)
    finally:
        threading.Timer(0.2, goes_on.set).start()  # which needs the interpreter while the stream waits
    assert b"".join([first, *pieces]) == data
    assert server.requests("GET") == bucket.counters["object_get_requests"] == 1


@pytest.mark.long
def test_a_read_that_trickles_may_last_longer_than_the_limit(server, bucket):
    server.objects["pre/fix/a"] = bytes(44)
    server.faults.append(Fault("GET", pause_s=0.1))
    assert (bucket.read("a"), server.requests("GET")) == (bytes(44), 1)


@pytest.mark.long
def test_a_stream_that_stops_halfway_ends_within_the_limit(server, bucket):
    server.objects["pre/fix/a"], ended = bytes(4_000_000), threading.Event()
    server.faults.append(Fault("GET", 200, cut=True, halfway=ended.wait))
    try:
        with pytest.raises(StoreAway, match="no answer within 2 s"):
            list(bucket.stream("a", 0, 4_000_000))
    finally:
        ended.set()


def test_distant_ranges_are_several_requests_and_near_ones_one(server, bucket):
    bucket.create("a", bytes(2_000_000))
    bucket.read_ranges("a", [(0, 1000), (50_000, 1000), (1_900_000, 1000), (400_000, 1000)])
    assert server.requests("GET") == 3
    assert bucket.counters["object_get_requests"] == 3
    assert bucket.counters["object_sent_bytes"] == 2_000_000


@pytest.mark.long
@pytest.mark.parametrize("method", ["GET", "PUT"])
@pytest.mark.parametrize(
    "fault",
    [(503, "SlowDown"), (503, "ServiceUnavailable"), (500, "InternalError"), (429, "TooManyRequests")],
    ids=lambda fault: fault[1],
)
def test_what_the_store_asks_to_repeat_is_repeated(server, bucket, method, fault):
    bucket.create("a", b"1")
    server.faults = [Fault(method, *fault)] * 2
    bucket.create("b", b"2")
    assert bucket.read("a") == b"1"
    assert not server.faults


def test_a_connection_that_breaks_is_repeated(server, bucket):
    bucket.create("a", b"0123")
    server.faults = [Fault("GET", cut=True), Fault("GET", 200, cut=True)]
    assert bucket.read("a") == b"0123"
    assert not server.faults


@pytest.mark.parametrize("method", ["GET", "PUT"])
@pytest.mark.parametrize(
    ("status", "code", "what"),
    [
        (403, "RequestTimeTooSkewed", "clock is wrong: set it"),
        (400, "ExpiredToken", "have expired: renew them"),
        (403, "InvalidAccessKeyId", "not accepted: check key"),
        (403, "SignatureDoesNotMatch", "not accepted: check key"),
        (403, "AccessDenied", "not permitted: the credentials need to read"),
        (403, "InvalidObjectState", "archived: restore it"),
        (404, "NoSuchBucket", "no such bucket: make it"),
        (301, "PermanentRedirect", "set the bucket's region"),
        (409, "OperationAborted", "answers 409 OperationAborted"),
    ],
)
def test_what_an_operator_has_to_mend_is_said(server, bucket, method, status, code, what):
    bucket.create("a", b"1")
    server.faults = [Fault(method, status, code)]
    with pytest.raises(StoreAway, match=what) as told:
        if method == "GET":
            bucket.read("a")
        else:
            bucket.create("b", b"")
    text = str(told.value)
    assert text.startswith("s3://bucket/pre/fix: ")
    assert "\n" not in text
    assert KEY not in text
    assert SECRET not in text


@pytest.mark.long
def test_slow_or_absent_store_is_waited_for_within_the_limit(server):
    where = ObjectLocation("s3://bucket", server.endpoint)
    bucket = ObstoreBucket(where, KEYS, read_s=0.3, write_s=0.3)
    bucket.create("a", b"1")
    server.faults = [Fault("GET", delay_s=1)] * 9
    with pytest.raises(StoreAway, match=r"no answer within 0\.3 s"):
        bucket.read("a")
    server.faults = [Fault("GET", 503, "SlowDown")] * 99
    with pytest.raises(StoreAway, match="503 SlowDown: the store asks for fewer requests"):
        bucket.read("a")
    server.faults = []
    gone = ObstoreBucket(ObjectLocation("s3://bucket", "http://127.0.0.1:1"), KEYS, read_s=0.3, write_s=0.3)
    with pytest.raises(StoreAway, match="cannot be reached"):
        gone.read("a")


def test_after_a_wrong_etag_the_object_is_read_back(server, bucket):
    bucket.create("a", b"1")
    server.faults = [Fault("PUT", 200, etag="lie")]
    bucket.create("b", bytearray(100_000))
    assert server.requests("GET") == 1
    server.faults = [Fault("PUT", 200, flip=True)]
    with pytest.raises(StoreAway, match="has stored other bytes"):
        bucket.create("c", bytearray(100_000))


def test_nothing_is_read_back_where_etags_are_never_md5(server, bucket):
    server.faults = [Fault("PUT", 200, etag="0" * 32)] * 2
    bucket.create("a", b"1")
    bucket.create("b", bytes(100_000))
    assert server.requests("GET") == 0


def test_azure_says_with_409_that_an_object_exists(server):
    keys = {"AZURE_STORAGE_ACCOUNT_NAME": "account", "AZURE_STORAGE_ACCOUNT_KEY": "a2V5"}
    server.faults = [Fault("PUT", 409, "BlobAlreadyExists")]
    with pytest.raises(ObjectExists):
        ObstoreBucket(ObjectLocation("az://bucket", server.endpoint), keys).create("a", b"1")


@pytest.mark.parametrize("url", ["s3://bucket", "az://bucket"])
def test_configured_endpoint_wins_over_the_environment(server, monkeypatch, url):
    keys = KEYS | {"AZURE_STORAGE_ACCOUNT_NAME": "account", "AZURE_STORAGE_ACCOUNT_KEY": "a2V5"}
    with ScriptedS3() as other:
        for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AZURE_STORAGE_ENDPOINT", "AZURITE_BLOB_STORAGE_URL"):
            monkeypatch.setenv(name, other.endpoint)
        monkeypatch.setenv("AZURE_STORAGE_USE_EMULATOR", "true")
        with pytest.raises(NoSuchObject):
            ObstoreBucket(ObjectLocation(url, server.endpoint), keys).read("a")
        assert (len(server.seen), len(other.seen)) == (1, 0)


@pytest.mark.parametrize(
    ("content", "said"),
    [('{"type": "external_account"}', "type 'external_account', which are not supported"), ("{", "are malformed")],
)
def test_google_key_of_an_unsupported_type_is_named(server, tmp_path, content, said):
    (tmp_path / "key").write_text(content)
    with pytest.raises(StoreAway, match=said):
        ObstoreBucket(ObjectLocation("gs://bucket", server.endpoint, "", str(tmp_path / "key")), {}).read("a")
    assert not server.seen


def test_a_malformed_key_is_told_without_it(server):
    keys = {"AZURE_STORAGE_ACCOUNT_NAME": "account", "AZURE_STORAGE_ACCOUNT_KEY": f"{SECRET}!"}
    with pytest.raises(StoreAway, match=r"^az://bucket: credentials or endpoint are malformed: correct them$"):
        ObstoreBucket(ObjectLocation("az://bucket", server.endpoint), keys).read("a")


def test_renewed_credentials_are_used_at_once(server, tmp_path):
    file = tmp_path / "credentials"
    file.write_text(f"[default]\naws_access_key_id = old\naws_secret_access_key = {SECRET}\n")
    bucket = ObstoreBucket(ObjectLocation("s3://bucket", server.endpoint, "", str(file)), {}, read_s=1)
    bucket.create("a", b"1")
    assert bucket.read("a") == b"1"
    file.write_text(f"[default]\naws_access_key_id = new\naws_secret_access_key = {SECRET}\n")
    assert bucket.read("a") == b"1"
    assert "Credential=old/" in server.seen[-1].headers["authorization"]
    server.faults = [Fault("GET", 400, "ExpiredToken")]
    with pytest.raises(StoreAway):
        bucket.read("a")
    assert bucket.read("a") == b"1"
    assert "Credential=new/" in server.seen[-1].headers["authorization"]


@pytest.mark.parametrize("url", ["s3://bucket", "gs://bucket", "az://container"])
def test_without_credentials_nobody_is_asked(server, url):
    """An endpoint of the test is in place, so that even a mistake would ask nobody else."""
    bucket = ObstoreBucket(ObjectLocation(url, server.endpoint), {}, read_s=0.3, write_s=0.3)
    with pytest.raises(StoreAway, match="no credentials: set"):
        bucket.read("a")
    assert not server.seen


def test_a_local_directory_is_for_its_user_only(tmp_path):
    local(tmp_path).create("a", b"1")
    assert os.stat(tmp_path / "objects").st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    "url",
    ["s3://", "s3://bucket/../x", "http://host/bucket", f"s3://{KEY}:{SECRET}@bucket/x", f"s3://bucket?sig={SECRET}"],
)
def test_a_wrong_url_is_refused_without_its_secrets(url):
    with pytest.raises(UserError, match="expected s3://BUCKET/PREFIX") as told:
        ObjectLocation(url)
    assert SECRET not in str(told.value)


def test_an_endpoint_with_a_password_is_refused_without_it():
    with pytest.raises(UserError, match="expected an endpoint like") as told:
        ObjectLocation("s3://bucket", f"https://me:{SECRET}@host")
    assert SECRET not in str(told.value)


def test_a_url_names_bucket_and_prefix():
    found = ObjectLocation("s3://bucket/some/prefix/")
    assert (found.scheme, found.bucket, found.prefix) == ("s3", "bucket", "some/prefix")
    assert ObjectLocation("gs://bucket").prefix == ""
    assert ObjectLocation("file:///srv/objects/").bucket == "/srv/objects"


def test_without_obstore_the_error_says_how_to_install_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(UserError, match=r"s3://bucket: .* pip install 'shoalfs\[objects\]'"):
        ObstoreBucket(ObjectLocation("s3://bucket"), {})
