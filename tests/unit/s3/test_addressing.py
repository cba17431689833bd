"""Where bucket and key stand in a request."""

from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoalfs.s3 import addressing
from shoalfs.s3.errors import Code, S3Error

KEYS = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=40)


@pytest.mark.parametrize(
    ("path", "host", "wanted"),
    [
        ("/", "localhost:9000", ("", "")),
        ("/data", "localhost:9000", ("data", "")),
        ("/data/", "localhost:9000", ("data", "")),
        ("/data/a/b", "[::1]:9000", ("data", "a/b")),
        ("/data//a", "[::1]", ("data", "/a")),
        ("/data/a%2Fb%20c+d", "127.0.0.1", ("data", "a/b c+d")),
        ("/a/b", "data.s3.example.org:9000", ("data", "a/b")),
        ("/a/b", "DATA.S3.example.org.", ("data", "a/b")),
        ("/", "my.data.s3.example.org", ("my.data", "")),
        ("/a/b", "s3.example.org", ("a", "b")),
        ("/a/b", "xs3.example.org", ("a", "b")),
    ],
)
def test_an_address_is_bucket_and_key(path, host, wanted):
    assert addressing.address(path, host, ["s3.example.org"]) == wanted


@pytest.mark.parametrize(
    ("path", "code"),
    [
        ("/..", Code.InvalidBucketName),
        ("/%2e%2e/etc", Code.InvalidBucketName),
        ("/.shoal-s3/keys/A", Code.InvalidBucketName),
        ("/a\nb", Code.InvalidBucketName),
        ("/data/%", Code.InvalidURI),
        ("/data/%zz", Code.InvalidURI),
        ("/data/%ff", Code.InvalidURI),
        ("/data/%00", Code.InvalidURI),
        ("//data", Code.InvalidURI),
    ],
)
def test_an_address_that_can_be_no_file_is_refused(path, code):
    with pytest.raises(S3Error) as told:
        addressing.address(path, "localhost")
    assert told.value.code is code


@given(key=KEYS)
def test_any_key_arrives_as_it_was_named(key):
    assert addressing.address("/data/" + quote(key, safe="/~"), "localhost") == ("data", key)
    assert addressing.address("/data/" + quote(key, safe=""), "localhost") == ("data", key)
    assert dict(addressing.parameters("a&prefix=" + quote(key, safe=""))) == {"a": "", "prefix": key}
    if key:
        assert addressing.copy_source("/data/" + quote(key)) == ("data", key, "")


@pytest.mark.long
@given(header=st.text(max_size=60))
def test_any_source_of_a_copy_is_parsed_or_refused(header):
    try:
        source = addressing.copy_source(header)
    except S3Error:
        return
    assert addressing.is_bucket_name(source.bucket)
    assert source.key


def test_the_source_of_a_copy_may_name_a_version():
    assert addressing.copy_source("data/a%3Fb?versionId=null") == ("data", "a?b", "null")


@pytest.mark.parametrize("name", ["abc", "a.b-c", "0" * 63])
def test_names_that_a_new_bucket_may_have(name):
    assert addressing.is_new_bucket_name(name)


@pytest.mark.parametrize("name", ["", "ab", "Abc", "a_b", "a..b", ".abc", "abc\n", "-abc", "abc.", "0" * 64, "1.2.3.4"])
def test_names_that_a_new_bucket_may_not_have(name):
    assert not addressing.is_new_bucket_name(name)
